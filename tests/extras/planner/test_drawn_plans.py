"""A sample of the comparison in ``drawn_plans.py``, and the same comparison for methods from five papers."""

import pytest

from simdist._src.frontend.checks.invariants import CHECKS
from simdist._src.runs.replay import core
from simdist.testing import CheckFailed, check_method
from tests.extras.planner import user_methods as own
from tests.extras.planner.drawn_plans import check_scenario, check_seed
from tests.extras.planner.test_steady_state import configure_pair


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_drawn_plan_equals_its_run(seed, tmp_path):
    assert check_seed(seed, tmp_path) != "diverged"


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        pytest.param({"schedule": own.EagerDiLoCo()}, id="eager updates"),
        pytest.param({"schedule": own.DreamDDP()}, id="DreamDDP"),
        pytest.param({"compression": {"replicas": own.GreedyLore()}}, id="GreedyLore"),
        pytest.param({"compression": {"replicas": own.Radius()}}, id="Radius"),
        pytest.param({"optimizer": own.LionCub(lr=0.01)}, id="Lion Cub"),
    ],
)
def test_the_plan_of_a_papers_method_equals_its_run(method, tmp_path):
    assert check_scenario(configure_pair(**method), tmp_path) == "steady period"


@pytest.mark.slow
def test_check_method_notices_a_plan_with_the_right_bytes_and_the_wrong_time(monkeypatch):
    scenario = configure_pair(1e9, schedule=own.EagerDiLoCo(is_declared=True), steps=16)
    report = check_method(scenario, skip=CHECKS.keys() - {"plan"})
    assert ([*report.passed], report.skipped) == (["plan"], {})
    monkeypatch.setattr(core, "time_cycle", lambda cycle, *settings: cycle.simulate(*settings))
    monkeypatch.setattr(core, "check_lower_bound", lambda *args: None)
    with pytest.raises(CheckFailed, match="seconds per step"):
        check_method(scenario, skip=CHECKS.keys() - {"plan"})
