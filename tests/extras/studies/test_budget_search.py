"""The default budgets: finished runs on either side of the target, and no others."""

import json
import math
import shutil

import pytest

import simdist
from simdist._src.extras.studies.budgets import scale_to_budgets
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.study import run_study
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import final_loss, loss_curve
from simdist._src.reports.compare.token_multipliers import choose_reference
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs import runner
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.migration.records import FIRST_FORMAT_KEY
from simdist._src.runs.storage.run_reader import find_runs, read_run
from simdist.errors import InputError
from tests.extras.studies.test_budgets import Observer, train
from tests.runs.resumed_runs import call, same_run

__all__ = ["call"]  # a fixture

BASE = {
    "steps": 20,
    "workload": {"name": "teacher", "rows": 6, "columns": 5},
    "optimizer": {"name": "sgd", "lr": 0.02},
    "lr_schedule": {"warmup": 1, "shape": "linear", "decay_fraction": 0.25},
    "evaluation": {"every": 0},
}
#: At such small rates, the steps to a loss are inversely proportional to the rate.
METHODS = {"base": {}, "fast": {"optimizer.lr": 0.034}, "slow": {"optimizer.lr": 0.016}}
ENCLOSING = {"base": [14, 20], "fast": [10, 14, 20], "slow": [20, 28]}


def make_study(**changes):
    return validate_settings(StudySettings, {"base": BASE, "methods": METHODS, "seeds": [0], **changes})


def list_budgets(folder):
    return {one.label: [part.scenario["steps"] for part in one.runs[0].budgets] for one in compare([folder]).methods}


def assert_encloses(comparison):
    for run in comparison.shown_runs:
        losses = loss_curve(run.steps, "validation")[1]
        assert losses[0] > comparison.target.loss >= losses.min()


@pytest.fixture(scope="module")
def searched(tmp_path_factory):
    out = tmp_path_factory.mktemp("search") / "study"
    return out, train(make_study(), out).steps


def test_default_trains_the_enclosing_budgets_and_each_shared_step_once(searched):
    out, steps = searched
    assert list_budgets(out) == ENCLOSING
    assert not compare([out]).data.differences  # final losses are those of budget 1
    assert steps == [*range(1, 21)] * 3 + [*range(11, 15)] * 2 + [*range(16, 29), 9, 10]
    assert not [*out.glob("runs/*/checkpoints/*")]
    assert train(make_study(), out).steps == []


def test_target_and_final_losses_are_those_of_budget_one(searched):
    comparison = compare([searched[0]])
    assert_encloses(comparison)
    units = {label: read_run(searched[0] / f"runs/{label},seed=0").summary["final_val_loss"] for label in METHODS}
    assert {one.label: final_loss(one.runs[0], "validation") for one in comparison.methods} == units
    assert [one.runs[0].final_row for one in comparison.methods] == [19] * 3
    assert comparison.target.loss == choose_reference(comparison)[0].loss == units["base"]


@pytest.mark.parametrize("name", ["fast,seed=0,steps=10", "slow,seed=0,steps=28"])
def test_shorter_and_longer_branches_equal_runs_trained_alone(name, searched, tmp_path):
    branch = searched[0] / "runs" / name
    same_run(branch, runner.run(load_scenario(str(branch)), tmp_path / "alone", progress=False))


def test_searched_budgets_end_with_a_synchronization_after_the_warmup():
    changes = {"steps": 42, "lr_schedule.warmup": 10, "mesh.replicas": 2, "schedule": {"name": "diloco", "every": 5}}
    scaled = scale_to_budgets(override(simdist.Scenario.from_dict(BASE), changes), "auto")
    assert [one.steps for one in scaled] == [15, 20, 30, 42, 60, 85, 125]


def test_constant_rates_need_no_budgets(tmp_path):
    study = make_study(base={**BASE, "steps": 4, "lr_schedule": {}}, methods={"base": {}})
    assert train(study, tmp_path).steps == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("changes", [{}, {"target": "baseline"}, {"target": "baseline", "budgets": [0.5, 1]}])
def test_baseline_reaches_its_target_on_every_seed(changes, tmp_path):
    run_study(make_study(methods={"base": {}, "fast": METHODS["fast"]}, seeds=[0, 1, 2], **changes), tmp_path)
    comparison = compare([tmp_path])
    ends = [read_run(tmp_path / f"runs/base,seed={seed}").summary["final_val_loss"] for seed in range(3)]
    assert comparison.target.loss == max(ends) > min(ends)
    assert comparison.reaching == ["base", "fast"]
    if "budgets" not in changes:
        assert_encloses(comparison)


@pytest.mark.slow
def test_search_follows_the_target_of_the_study(searched, tmp_path):
    target = read_run(searched[0] / "runs/slow,seed=0,steps=28").summary["final_val_loss"]
    run_study(make_study(target=target), tmp_path)
    assert list_budgets(tmp_path)["base"] == [20, 28]
    assert_encloses(compare([tmp_path]))


def test_a_study_adds_shorter_budgets_than_the_listed_ones(searched, tmp_path):
    shorter = searched[0] / "runs/fast,seed=0,steps=10"
    target = 0.99 * read_run(shorter).summary["final_val_loss"]
    study = make_study(methods={"fast": METHODS["fast"]}, budgets=[0.75, 1], target=target)
    train(study, tmp_path)
    comparison = compare([tmp_path])
    assert list_budgets(tmp_path) == {"fast": [10, 14, 15, 20]}
    assert_encloses(comparison)
    assert choose_reference(comparison)[0].loss == target
    assert (
        read_run(tmp_path / "runs" / shorter.name).summary["params_sha256"]
        == read_run(shorter).summary["params_sha256"]
    )
    assert train(study, tmp_path).steps == []
    shutil.rmtree(tmp_path / "runs/fast,seed=0")
    assert any("are missing" in caveat for caveat in compare([tmp_path]).cautions)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"seeds": [*range(600)], "budgets": [0.5, 0.75, 1, 1.5, 2, 3]}, "methods x budgets x seeds: got 10,800"),
        ({"seeds": [*range(334)]}, "methods x budgets x seeds: got 10,020"),
        ({"seeds": [*range(200)], "rungs": {"workload.rows": [6, 8]}}, "methods x rungs x budgets x seeds: got 12,000"),
        ({"tuning": {"over": {"optimizer.lr": [1, 2]}, "seeds": [*range(1, 2001)]}}, "tuning.seeds: got 12,000"),
    ],
)
def test_the_limit_on_runs_counts_every_dimension_before_any_work(changes, message, tmp_path):
    with pytest.raises(InputError, match=message):
        run_study(make_study(**changes), tmp_path / "study")
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("budgets", ["auto", (0.5, 0.75, 1, 1.5, 2, 3)])
def test_the_limit_on_runs_counts_the_budgets_of_a_sweep(budgets, tmp_path):
    with pytest.raises(InputError, match="budgets x seed: got"):
        simdist.sweep(simdist.Scenario.from_dict(BASE), {"seed": range(2000)}, budgets=budgets, out=tmp_path)


@pytest.mark.slow
def test_target_that_the_methods_share_is_enclosed_too(tmp_path):
    run_study(make_study(methods={"base": {}, "slow": {"optimizer.lr": 0.004}}), tmp_path)
    comparison = compare([tmp_path])
    assert comparison.baseline_target is not None
    assert list_budgets(tmp_path)["slow"] == [20, 28, 40, 60]
    assert_encloses(comparison)


@pytest.mark.slow
def test_search_gives_up_on_methods_that_diverge_or_do_not_improve(tmp_path):
    methods = {**METHODS, "diverges": {"optimizer.lr": 1e30}, "stays": {"optimizer.lr": 1e-30}}
    run_study(make_study(methods=methods), tmp_path)
    budgets = list_budgets(tmp_path)
    assert (budgets["diverges"], budgets["stays"]) == ([20], [20, 28])
    assert math.isfinite(compare([tmp_path]).target.loss)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [30, 70])
def test_interrupted_search_resumes_to_the_same_runs(limit, searched, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        run_study(make_study(), tmp_path, board=Observer(limit))
    run_study(make_study(), tmp_path)
    assert list_budgets(tmp_path) == ENCLOSING
    for run in find_runs([tmp_path]):
        same_run(run.path, searched[0] / "runs" / run.path.name)


@pytest.mark.slow
def test_folder_of_an_earlier_release_keeps_its_budgets(tmp_path):
    train(make_study(budgets=[]), tmp_path)
    for file in tmp_path.glob("runs/*/environment.json"):
        file.write_text(json.dumps({**json.loads(file.read_text()), FIRST_FORMAT_KEY: 7}))
    assert train(make_study(), tmp_path).steps == []


@pytest.mark.slow
def test_sweep_accepts_budgets(searched, call, tmp_path):
    base = simdist.Scenario.from_dict(BASE)
    simdist.sweep(base, methods=METHODS, budgets="auto", out=tmp_path / "auto", progress=False)
    assert list_budgets(tmp_path / "auto") == ENCLOSING
    assert compare([tmp_path / "auto"]).target.loss == compare([searched[0]]).target.loss
    (file := tmp_path / "sweep.yaml").write_text(simdist.Sweep(base=base, methods=METHODS).to_yaml())
    status, text, _ = call("sweep", file, "--set", "budgets=[0.5,1]", "--out", tmp_path / "listed")
    assert status == 0
    assert "steps" in text
    assert list_budgets(tmp_path / "listed") == {label: [10, 20] for label in METHODS}
    with pytest.raises(InputError, match="budgets multiply"):
        simdist.sweep(base, over={"steps": [10, 20]}, budgets="auto", out=tmp_path / "both")


def test_checkpoints_at_given_steps_outlast_the_recent_ones(tmp_path):
    changes = {"steps": 6, "lr_schedule": {}, "checkpoint": {"at": [1, 3], "every": 2, "keep": 1}}
    run = runner.run(simdist.Scenario.from_dict({**BASE, **changes}), tmp_path / "run", progress=False)
    assert sorted(int(one.name[5:]) for one in (run / "checkpoints").iterdir()) == [1, 3, 6]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"schedule": {"name": "qsr", "every": 2, "alpha": 0.045}},  # a shorter budget ends within a round
        {"schedule": {"name": "gossip"}},  # its workers are not in lockstep
        {"compute.stragglers": {"name": "occasional", "probability": 0.3, "factor": 3}},
    ],
)
def test_budgets_that_share_a_simulation_have_the_times_of_their_own(tmp_path, changes):
    base = {**BASE, "mesh": {"replicas": 2}}
    train(make_study(base=base, methods={"base": changes}), tmp_path / "study")
    [run] = compare([tmp_path / "study"]).shown_runs
    simulator = RunSimulator()
    for link in ({"network.bandwidth": 1e5}, {"network.latency": 0.01, "overlap.policy": "none"}):
        ends = simulator.simulate(run, link)["simulated_seconds"]
        for budget in run.budgets:
            assert ends[budget.scenario["steps"] - 1] == RunSimulator().simulate(budget, link)["simulated_seconds"][-1]
    computed = [simulator.simulate(one, {"compute.scale": 2})["compute_seconds"] for one in (run, run.budgets[-1])]
    assert computed[0].tolist() == computed[1].tolist() != run.steps["compute_seconds"].tolist()
    is_shared = simulator.count_work([run]) == simulator.count_work(run.budgets[-1:])
    assert is_shared == ("schedule" not in changes)


def test_a_budget_that_continues_another_is_not_announced_as_resumed(tmp_path):
    messages = []
    run_study(make_study(methods={"base": {}}, budgets=[1, 2]), tmp_path, board=SweepObserver(warn=messages.append))
    assert any("branched_from" in json.loads(file.read_text()) for file in tmp_path.glob("runs/*/environment.json"))
    assert "resuming" not in " ".join(messages)
