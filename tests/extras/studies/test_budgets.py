"""Token budgets: branches equal straight runs, studies resume, and reports read finished runs only."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

import simdist
from simdist._src.extras.studies.budgets import count_trained_steps, scale_to_budgets
from simdist._src.extras.studies.overrides import override_study
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.study import run_study
from simdist._src.reports.compare.budgets import find_best_losses
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import bytes_to_loss, final_loss, loss_curve, time_to_loss
from simdist._src.reports.compare.losses_in_time import choose_time_limit, measure_losses
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.compare.traffic import accumulate_slow_link_bytes
from simdist._src.reports.figures.comparison import draw_loss_in_time
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.runs import runner
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import find_runs, read_run
from simdist._src.runs.sweep.branching import find_branching_obstacle
from simdist.errors import InputError
from simdist.optimizers import Rule
from simdist.schedules import EveryStep
from tests.runs.resumed_runs import call, same_run
from tests.training.schedules.test_invariants import CASES, configure

__all__ = ["call"]  # a fixture

pytestmark = pytest.mark.slow

RATES = {"warmup": 1, "shape": "linear", "decay_fraction": 0.5}
BASE = {
    "steps": 8,
    "workload": {"name": "teacher", "rows": 6, "columns": 5},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "lr_schedule": RATES,
    "evaluation": {"every": 3},
}
#: The steps that the budgets of 4, 8 and 16 steps train, in order.
BRANCHED = [*range(1, 5), *range(3, 9), *range(5, 17)]
SEPARATE = [*range(1, 5), *range(1, 9), *range(1, 17)]


def make_study(method=None, **changes):
    data = {"base": BASE, "methods": {"A": method or {}}, "seeds": [0], "budgets": [0.5, 1, 2], **changes}
    return validate_settings(StudySettings, data)


class Observer(SweepObserver):
    """Records the trained steps and printed lines, and interrupts the study after ``limit`` steps."""

    def __init__(self, limit=None):
        self.steps, self.lines, self._limit = [], [], limit
        self._started = set()
        super().__init__(self.lines.append)

    def step(self, name, row):
        self.steps.append(row["step"])
        if len(self.steps) == self._limit:
            raise KeyboardInterrupt
        if name not in self._started and row["step"] > 1:  # this row came from a checkpoint
            self.steps.pop()
        self._started.add(name)

    def warn_once(self, name, text):
        if text.startswith("resuming after step 1 "):  # so did the first row
            self.steps.pop()
        else:
            self.lines.append(text)


class CustomSchedule(EveryStep):
    name: str = "custom"


class UnsavedRule(Rule):
    name: str = "unsaved"

    def init(self, stack, x, worker):
        return (object(),)

    async def update(self, stack, x, grad, state, lr, worker):
        return x - lr * grad, state


def train(study, out):
    run_study(study, out, board=(board := Observer()))
    return board


def assert_same_runs(out, reference):
    runs = find_runs([out])
    assert len(runs) >= 3
    for run in runs:
        same_run(run.path, reference / "runs" / run.path.name)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A study with QSR, whose shorter runs end at other times and bytes than the same steps of its longest."""
    methods = {"A": {}, "QSR": {"schedule": {"name": "qsr", "every": 3}}}
    out = tmp_path_factory.mktemp("budgets") / "study"
    run_study(make_study(methods=methods, seeds=[0, 1], networks={"network.bandwidth": ["1Mbit/s"]}), out)
    return out


@pytest.mark.cover(1, ids=["qsr", "stacked"])
@pytest.mark.parametrize(
    ("name", "engine"),
    [
        *((name, "inline") for name in CASES if not find_branching_obstacle(configure(name))),
        ("streaming_diloco", "stacked"),
    ],
)
def test_branch_is_bitwise_equal_to_a_straight_run(name, engine, tmp_path):
    base = configure(name, lr_schedule={**RATES, "decay_fraction": 0.3}, mesh={"replicas": 2}, engine={"name": engine})
    assert train(make_study(base=base, budgets=[1, 1.6]), tmp_path / "out").steps == [*range(1, 8), *range(6, 12)]
    branch = tmp_path / "out/runs/A,seed=0,steps=11"
    same_run(branch, runner.run(load_scenario(str(branch)), tmp_path / "straight", progress=False))
    assert read_run(branch).environment["branched_from"] == {"run": "A,seed=0", "step": 5}
    assert not read_run(branch).scenario_edited


@pytest.mark.cover(1, ids=["method[345]"])
@pytest.mark.parametrize(
    ("method", "steps"),
    [
        ({}, BRANCHED),
        ({"checkpoint.every": 4, "checkpoint.keep": 1}, BRANCHED),
        ({"lr_schedule.decay_fraction": None, "lr_schedule.shape": "constant"}, sorted([*range(1, 17), 4, 8])),
        ({"lr_schedule.decay_fraction": None}, SEPARATE),
        ({"schedule.name": "single_merge"}, SEPARATE),
        ({"schedule": CustomSchedule()}, SEPARATE),
    ],
)
def test_steps_are_shared_or_a_note_is_printed(method, steps, tmp_path):
    board = train(make_study(method), tmp_path)
    assert board.steps == steps
    assert any("once per budget" in line for line in board.lines) == (steps == SEPARATE)
    scaled = scale_to_budgets(load_scenario(str(tmp_path / "runs/A,seed=0")), (0.5, 1, 2))
    assert count_trained_steps(scaled) == len(steps)


def test_state_that_cannot_be_saved_is_trained_once_per_budget(tmp_path):
    board = train(make_study({"optimizer": UnsavedRule(lr=0.1)}), tmp_path)
    assert board.steps == SEPARATE
    assert any("cannot be saved" in line for line in board.lines)


@pytest.mark.cover(ids=["6"])
@pytest.mark.parametrize("limit", [3, 6, 14])
def test_killed_study_resumes_to_the_same_runs(limit, finished, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        run_study(make_study(), tmp_path, board=Observer(limit))
    for run in find_runs([tmp_path]):
        if not run.finished:  # a kill leaves no summary, and may leave a half-made branch
            (run.path / "summary.json").unlink()
            shutil.copytree(run.path, tmp_path / "runs/.A,seed=0,steps=16.writing")
    assert 1 not in train(make_study(), tmp_path).steps
    assert_same_runs(tmp_path, finished)


@pytest.mark.usefixtures("cluster")
def test_parallel_study_branches_to_the_same_runs(finished, tmp_path):
    run_study(make_study(seeds=[0, 1]), tmp_path, parallel=2)
    assert_same_runs(tmp_path, finished)
    assert read_run(tmp_path / "runs/A,seed=1,steps=16").environment["branched_from"]["step"] == 4


def test_added_budgets_reuse_runs_and_removed_ones_are_rejected(tmp_path):
    study = make_study(budgets=[], tuning={"over": {"optimizer.lr": [0.1, 0.2]}, "seeds": [7], "trials": 2})
    train(study, tmp_path)
    study = override_study(study, {"budgets": [0.5, 1]})
    assert train(study, tmp_path).steps == [1, 2, 3, 4]
    renamed = study.model_copy(update={"methods": {"B": {}}, "budgets": (0.5, 1, 2)})
    assert train(renamed, tmp_path).steps == [*range(3, 17)]
    with pytest.raises(InputError, match=r"rm -r .*steps=16"):
        train(study, tmp_path)


@pytest.mark.parametrize(
    ("changes", "value"),
    [
        ({"budgets": [1000, 2000]}, "1000"),
        ({"budgets": [1]}, "1"),
        ({"budgets": [-1, 1]}, "-1"),
        ({"budgets": [1, 1.01]}, "1.01"),
        ({"budgets": [0.1, 1]}, "0.1"),
        ({"tuning": {"over": {"steps": [8, 16]}}}, "steps"),
    ],
)
def test_invalid_budgets_are_rejected_before_training(changes, value, tmp_path):
    with pytest.raises(InputError, match=f"(?s)budgets.*{value}"):
        run_study(make_study(**changes), tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("kind", ["validation", "training"])
def test_compared_losses_times_and_bytes_are_those_of_finished_runs(kind, finished):
    comparison = compare([finished])
    assert [(one.label, len(one.runs)) for one in comparison.shown] == [("A", 2), ("QSR", 2)]
    for merged in comparison.shown_runs:
        name = f"{merged.scenario['label']},seed={merged.seed}"
        runs = [read_run(finished / "runs" / f"{name}{end}") for end in (",steps=4", "", ",steps=16")]
        assert loss_curve(merged.steps, kind)[1].tolist() == [final_loss(run, kind) for run in runs]
        for run in runs:
            loss, slow = run.summary["final_val_loss"], comparison.timings.steps[merged][1e6]
            assert time_to_loss(merged.steps, loss) == run.summary["simulated_seconds"]
            assert time_to_loss(slow, loss) == run.retimed[0].steps["simulated_seconds"][-1]
            assert bytes_to_loss(merged.steps, loss) == run.summary["sent_bytes_total"] / 2
            sent = accumulate_slow_link_bytes(merged)[run.summary["steps"] - 1]
            assert sent == run.cumulative_bottleneck_bytes[-1]


def test_best_loss_interpolates_without_extrapolating_or_rising():
    steps = {"simulated_seconds": np.array([1.0, 2, 4, 8]), "val_loss": np.array([np.nan, 4, 2, 3])}
    best = find_best_losses(steps, np.array([1.9, 2, 3, 6, 99]), "validation")
    np.testing.assert_array_equal(best, [np.nan, 4, 3, 2, 2])


def test_report_shows_the_best_loss_in_a_time(finished, call, tmp_path):
    status, text, _ = call("report", finished, "--out", tmp_path / "report")
    assert status == 0
    assert "time limit" in text
    assert 'id="loss_in_time"' in (tmp_path / "report/report.html").read_text()
    data = json.loads(json.dumps(build_report_data(comparison := compare([finished])), allow_nan=False))
    points = [row for row in data["budgets"] if row["method"] == "A"]
    assert [row["steps"] for row in points] == [4, 8, 16]
    seconds, losses = ([row[key] for row in points] for key in ("1 Mbit/s", "final validation loss"))
    last = [row for row in data["loss_in_time"] if row["network"] == "1 Mbit/s"][-1]
    assert last["A"] == pytest.approx(np.interp(last["time limit"], seconds, losses))
    [drawn] = draw_loss_in_time(comparison)
    np.testing.assert_allclose(drawn.figure.axes[0].lines[1].get_data(), [seconds, losses])


def test_losses_by_bandwidth_are_those_of_finished_budgets(finished):
    comparison = compare([finished])
    limit = choose_time_limit(comparison)
    rate = comparison.timings.common[-1]
    ends = [comparison.timings.steps[run][rate]["simulated_seconds"][-1] for run in comparison.shown_runs]
    assert 0.9 * min(ends) < limit <= min(ends)
    row = [row for row in build_report_data(comparison)["loss_in_time"] if row["network"] == rate_label(rate)][-1]
    limit = row["time limit"]
    data = build_report_data(replace(comparison, time_limit=limit))
    for method, own in zip(comparison.shown, data["loss_by_bandwidth"], strict=True):
        assert own[rate_label(rate)] == row[method.label]
        assert measure_losses(comparison, method, limit, [rate]).is_final.all()


def test_one_site_has_the_same_losses_at_its_own_times(finished):
    comparison = replace(compare([finished]), alone={"A": OneSiteTimes(1, 1e-9 * np.arange(1, 17))})
    data = build_report_data(comparison)
    for row in data["loss_in_time"]:  # one site has long finished
        assert row[comparison.one_site.label] == pytest.approx(data["methods"][0]["final validation loss"])


@pytest.mark.parametrize(("target", "missed"), [(1e-9, True), (1e9, False)])
def test_methods_that_run_out_of_budgets_get_a_caveat(target, missed, finished):
    assert any("larger budget" in caveat for caveat in compare([finished], target).cautions) == missed


def test_python_api_has_a_row_per_method_and_grouping_by_steps_one_per_budget(finished):
    assert simdist.load(finished).methods["method"].tolist() == ["A", "QSR"]
    assert len(compare([finished], by=["label", "steps"]).methods) == 6


def test_budget_that_a_seed_lacks_is_left_out_with_a_caveat(finished):
    comparison = compare([run.path for run in find_runs([finished]) if run.path.name != "QSR,seed=1,steps=16"])
    assert [len(run.budgets) for run in comparison.shown_runs] == [3, 3, 2, 2]
    assert any("QSR (up to 8 steps)" in caveat for caveat in comparison.cautions)


@pytest.mark.cover(0)
def test_method_that_diverges_at_every_budget_is_reported(tmp_path):
    train(make_study(methods={"A": {}, "B": {"optimizer.lr": 1e30}}), tmp_path)
    data = build_report_data(compare([tmp_path]))
    assert data["methods"][1]["final validation loss"] == "inf"
    assert {row["method"] for row in data["budgets"]} == {"A"}
