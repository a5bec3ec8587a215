"""Rungs keep the tokens per parameter and the global batch, continue each other's tuning, and are reused."""

import json
import math

import pytest

import simdist
from simdist._src.base.files.import_trust import _find_enclosing_folder
from simdist._src.extras.studies import study as execution
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.extras.studies.grid import TuningGrid
from simdist._src.extras.studies.loading import load_study
from simdist._src.extras.studies.rungs import expand_rungs, find_previous_rung
from simdist._src.extras.studies.search import CoordinateSearch, RunLosses
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.retime.runner import find_finished_runs
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.sweep.runner import expand_sweep
from simdist.errors import InputError

BASE = {
    "steps": 40,
    "workload": {"name": "teacher", "rows": 10, "columns": 4, "batch": 4},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "lr_schedule": {"warmup": 4, "shape": "step", "milestones": [30]},
    "evaluation": {"every": 10},
}
METHODS = {
    "SGD": {},
    "large batch": {"accumulate": 2, "steps": 20},
    "DiLoCo": {"schedule": {"name": "diloco", "every": 4}},
}


def make_study(rungs, **changes):
    return validate_settings(StudySettings, {"base": BASE, "methods": METHODS, "rungs": rungs, **changes})


def resolve(rung, **changes):
    """Return the scenario of each method at one rung."""
    [expanded] = expand_rungs(make_study([rung], **changes))
    return {point.scenario.label: point.scenario for point in expand_sweep(expanded.study.untuned)}


def count_batch(scenario):
    return scenario.workload.batch * scenario.accumulate * scenario.workers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rung", "batch"),
    [
        ({"workload.rows": 30}, 8),
        ({"workload.rows": 25}, 8),
        ({"mesh.replicas": 8}, 8),
        ({"mesh.replicas": 1, "workload.rows": 20}, 8),
        ({"mesh.shards": 2}, 8),
        ({"workload.batch": 8}, 16),
        ({"workload.batch": 4, "mesh.replicas": 4}, 16),
    ],
)
def test_every_method_keeps_its_tokens_per_parameter_and_its_batch(rung, batch):
    scenarios = resolve(rung)
    assert [*map(count_batch, scenarios.values())] == [batch, 2 * batch, batch]
    for scenario in scenarios.values():
        assert scenario.steps * count_batch(scenario) / scenario.workload.rows == 40 * 8 / 10
    first = scenarios["SGD"]
    assert first.lr_schedule.warmup == first.steps / 10
    assert first.lr_schedule.milestones == (first.steps * 3 / 4,)
    assert first.evaluation.every == first.steps / 4


# The parameters grow by 49 / 9 and 13 / 9, and 8 steps give both budgets whole cycles.
@pytest.mark.slow
@pytest.mark.parametrize(("columns", "steps"), [(24, 216), (6, 58)])
def test_steps_are_rounded_to_whole_cycles_only_within_the_tolerance(columns, steps):
    assert resolve({"workload.columns": columns}, budgets=[0.5, 1])["DiLoCo"].steps == steps


@pytest.mark.slow
def test_settings_of_the_rung_and_tuned_keys_are_not_scaled():
    scenarios = resolve({"workload.rows": 30, "steps": 80, "evaluation.every": 7})
    assert [(one.steps, one.evaluation.every) for one in scenarios.values()] == [(80, 7), (40, 7), (80, 7)]
    tuning = {"over": {"lr_schedule.warmup": [2, 4]}}
    assert resolve({"workload.rows": 30}, tuning=tuning)["SGD"].lr_schedule.warmup == 2


@pytest.mark.parametrize(("batch", "accumulate", "expected"), [(3, 4, (3, 1)), (2, 2, (1, 1)), (8, 4, (2, 4))])
def test_micro_batches_make_up_for_a_batch_that_does_not_divide(batch, accumulate, expected):
    base = {**BASE, "accumulate": accumulate, "workload": {**BASE["workload"], "batch": batch}}
    [scenario] = resolve({"mesh.replicas": 8}, base=base, methods={"SGD": {}}).values()
    assert (scenario.workload.batch, scenario.accumulate) == expected


@pytest.mark.slow
def test_a_method_that_lacks_a_setting_or_has_its_own_stays_as_it_is():
    methods = {**METHODS, "alone": {"mesh.replicas": 1}}
    rung = {"schedule.every": 8, "mesh.replicas": 4}
    scenarios = resolve(rung, methods=methods)
    assert [(one.schedule.cycle, one.workers) for one in scenarios.values()] == [(1, 4), (1, 4), (8, 4), (1, 1)]
    assert scenarios["alone"].workload.batch == 4
    _, schedule, mesh = expand_rungs(make_study([rung], methods=methods))[0].notes
    assert schedule.endswith("SGD, large batch, alone")
    assert mesh.endswith(": alone")


@pytest.mark.parametrize(
    ("rungs", "changes", "message"),
    [
        ([{"mesh.replicas": 3}], {}, "workload.batch: got 4.*multiple of 3"),
        ([{"workload.rwos": 3}], {}, "rwos"),
        (
            [{"schedule.every": 8}],
            {"methods": {f"H={every}": {"schedule": {"name": "diloco", "every": every}} for every in (2, 4)}},
            "H=2 and H=4",
        ),
        ([{}, {"workload.rows": 10}], {}, "base and rows=10"),
        ([{"optimizer.lr": 1}], {"tuning": {"over": {"optimizer.lr": [1, 2]}}}, "optimizer.lr"),
        ([{"workload.rows": 20}], {"tuning": {"over": {"steps": [40, 80]}}}, "rungs: got a tuning grid for 'steps'"),
        ([{"accumulate": 4}], {"methods": {"A": {"accumulate": 2}}}, "accumulate"),
        ({"workload.rows": [10, 20], "mesh.replicas": [2]}, {}, "rungs.*mesh.replicas"),
        ([{}], {"tuning": {"start": {"SGD": {"optimizer.lr": 1}}}}, "start.*optimizer.lr"),
        ([{}], {"tuning": {"start": {"Adam": {}}}}, "start.*Adam"),
    ],
)
def test_invalid_rungs_are_rejected(rungs, changes, message):
    with pytest.raises(InputError, match=message):
        expand_rungs(make_study(rungs, **changes))


@pytest.mark.slow
def test_a_rung_follows_the_last_one_that_differs_least():
    rungs = expand_rungs(make_study({"workload.rows": [10, 20, 20, 20, 40], "mesh.replicas": [2, 2, 4, 8, 2]}))
    previous = [find_previous_rung(rung, rungs[:index]) for index, rung in enumerate(rungs)]
    assert previous == [None, rungs[0], rungs[1], rungs[2], rungs[1]]
    assert [rung.is_base for rung in rungs] == [True, False, False, False, False]


@pytest.mark.parametrize(
    ("values", "start", "expected"),
    [
        ((1, 2, 4, 8, 16), 4, (2, 4, 8)),
        ((1, 2, 4), 32, (16, 32, 64)),
        ((8, 16), 2, (1, 2, 4)),
        ((0, 0.1, 0.2), 0, (0, 0.1)),
        ((0, 0.1, 0.2), 0.1, (0, 0.1, 0.2)),
        (("a", "b", "c"), "b", ("b", "a", "c")),
    ],
)
def test_a_search_with_a_start_tries_only_its_neighbors(values, start, expected):
    grid = TuningGrid(values, lambda value: value >= 1 or 0 in values)
    search = CoordinateSearch({"first": grid, "second": grid}, [0], 20, {"first": start, "second": start})
    while search.asked:
        losses = [sum(value != start for value in trial.changes.values()) for trial, _ in search.asked]
        search.answer([RunLosses(loss, math.inf) for loss in losses])
    assert tuple(trial.changes["first"] for trial in search.trials[: len(expected)]) == expected
    assert len(search.trials) == 2 * len(expected) - 1
    assert search.result.bracketed == {"first": True, "second": True}


def make_tuned_study(rows):
    base = {**BASE, "steps": 2, "lr_schedule": {}, "evaluation": {"every": 1}}
    tuning = {"over": {"optimizer.lr": [0.001, 0.01]}, "seeds": [100], "trials": 3}
    return make_study({"workload.rows": rows}, base=base, methods={"SGD": {}}, tuning=tuning, seeds=[0])


def read_trials(folder):
    tuned = json.loads((folder / "tuning/tuning.json").read_text())["methods"]["SGD"]
    return [trial["changes"]["optimizer.lr"] for trial in tuned["trials"]], tuned["chosen"]["optimizer.lr"]


@pytest.mark.slow
def test_rungs_continue_the_tuning_and_reuse_each_other(tmp_path, monkeypatch):
    def run(rows):
        trained = []
        estimates = []
        monkeypatch.setattr(execution, "format_estimate", lambda estimate, *_: estimates.append(estimate))
        execution.run_study(make_tuned_study(rows), tmp_path, publish=trained.append)
        return {path.relative_to(tmp_path).parts[:2] for path in trained if path.is_dir()}, estimates

    run([])
    with pytest.raises(InputError, match=f"rm -r {tmp_path}/tuning {tmp_path}/runs"):
        run([20])
    trained, [estimate] = run([10, 30])
    assert trained == {("rungs", "rows=30")}
    assert estimate.runs == (3, 4)
    first = read_trials(tmp_path / "rungs/rows=10")
    last = read_trials(tmp_path / "rungs/rows=30")
    assert first == ([0.001, 0.01, 0.1], 0.1)
    assert last[0] == [0.01, 0.1, 1]
    assert run([20, 10, 30])[0] == {("rungs", "rows=20")}
    assert (read_trials(tmp_path / "rungs/rows=10"), read_trials(tmp_path / "rungs/rows=30")) == (first, last)
    assert load_study(str(tmp_path)) == make_tuned_study([20, 10, 30]).model_copy(update={"budgets": ()})
    assert run([20, 10, 30]) == (set(), [])
    with pytest.raises(InputError, match=r"rm -r .*rows=20"):
        run([10, 30])

    runs = find_finished_runs(tmp_path)
    assert len(runs) == 3
    assert _find_enclosing_folder(runs[0] / "scenario.yaml") == tmp_path, "code anywhere in the folder is untrusted"
    rungs = build_comparison([tmp_path]).rungs
    assert [(rung.label, rung.parameters) for rung in rungs] == [("rows 10", 90), ("rows 20", 180), ("rows 30", 270)]
    assert [[record.path.parents[1] for record in own.tunings] for own in rungs.values()] == [
        [rung.folder] for rung in rungs
    ]


def test_one_process_finishes_a_rung_before_it_tunes_the_next(tmp_path):
    trained = []
    execution.run_study(make_tuned_study([10, 20]), tmp_path, publish=trained.append)
    phases = dict.fromkeys(path.relative_to(tmp_path).parts[1:3] for path in trained if path.is_dir())
    assert [*phases] == [(rung, phase) for rung in ("rows=10", "rows=20") for phase in ("tuning", "runs")]


@pytest.mark.slow
def test_several_processes_train_the_final_runs_of_all_rungs_together(tmp_path, cluster):
    class Observer(SweepObserver):
        def expect(self, runs, steps):
            batches.append(runs)

    batches = []
    base = {**BASE, "steps": 4, "lr_schedule": {"shape": "linear", "decay_fraction": 0.5}}
    study = make_study({"workload.rows": [10, 20]}, base=base, methods={"SGD": {}}, seeds=[0], budgets=[1, 2])
    outcomes = execution.run_study(study, tmp_path / "parallel", parallel=2, board=Observer())
    assert batches == [4]
    sequential = simdist.study(study, tmp_path / "sequential", progress=False)
    assert [one.summary["params_sha256"] for one in outcomes] == [run.summary["params_sha256"] for run in sequential]
    assert [run.summary["steps"] for run in sequential] == [4, 8, 8, 16]
