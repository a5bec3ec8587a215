"""User extensions written for each release give the results that the release gave."""

import json

import pytest

import simdist
from simdist.errors import InputError
from simdist.registry import load_file
from tests.compat.archives import find_in_releases, locate_fixtures

EXPECTED = {
    (release, case): result
    for release, file in find_in_releases("extensions.json").items()
    for case, result in json.loads(file.read_text()).items()
}

pytestmark = pytest.mark.filterwarnings("ignore:simdist.:DeprecationWarning", "ignore:simdist.:FutureWarning")


def load_extensions(release="b096ffa"):
    return load_file(locate_fixtures(release) / "extensions.py")


@pytest.mark.sample(1)
@pytest.mark.parametrize(("release", "case"), EXPECTED)
def test_extension_reproduces_its_release(release, case):
    assert load_extensions(release).measure(case) == pytest.approx(EXPECTED[release, case], rel=1e-5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", ["schedule", "in_place_optimizer", "compression"])
def test_stacked_engine(case):
    result = load_extensions().measure(case, engine={"name": "stacked", "threads": 1})
    assert result == pytest.approx(EXPECTED["b096ffa", case], rel=1e-5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", ["schedule", "in_place_optimizer", "compression", "event_schedule"])
def test_resume_is_bitwise_equal(case, tmp_path):
    scenario = load_extensions().build_scenario(case)
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    cut = simdist.run(scenario, tmp_path / "cut", progress=False, on_step=lambda row: row["step"] == 2)
    assert cut.summary["steps"] == 2
    resumed = simdist.resume(tmp_path / "cut", progress=False)
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert resumed.summary[key] == whole.summary[key]


@pytest.mark.parametrize("changes", [{"evaluation": {"ema": 0.5}}, {"schedule": "gossip", "mesh": {"replicas": 4}}])
def test_in_place_optimizer_leaves_shared_parameters_alone(changes):
    measure = load_extensions().measure
    expected = measure("workload", optimizer={"name": "sgd", "lr": 0.1, "momentum": 0.5}, **changes)
    assert measure("in_place_optimizer", **changes) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("case", ["schedule", "in_place_optimizer"])
def test_plan_counts_declared_activations(case):
    plan = simdist.plan(load_extensions().build_scenario(case))
    assert plan.memory.in_use() == pytest.approx(2 * 4e6, rel=0.01)


def test_irregular_program_rejects_checkpoint_interval():
    with pytest.raises(InputError, match=r"checkpoint\.every.*2"):
        load_extensions().measure("event_schedule", checkpoint={"every": 2})


def test_tracker(tmp_path):
    module, out = load_extensions("2592e72"), tmp_path / "run"
    run = simdist.run(module.build_scenario("workload"), out, track=f"{module.__file__}:LossFile", progress=False)
    assert json.loads((out / "losses.json").read_text()) == list(run.steps["train_loss"])
