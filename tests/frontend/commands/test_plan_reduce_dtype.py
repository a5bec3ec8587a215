"""Plans reduce gradients in fp32 by default, and show both fp32 and bf16 when the choice affects step time."""

from __future__ import annotations

from typing import Any

import pytest

from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands.plan_header import format_plan_header
from simdist._src.frontend.commands.plan_reduce_dtype import MIN_STEP_FRACTION, plan_with_both_dtypes, planner
from simdist._src.frontend.commands.plan_tables import build_plan_tables
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import load_scenario, override


def small(**changes: Any) -> Scenario:
    """A decoder of two thin blocks behind a slow link."""
    sizes = {"workload.width": 48, "workload.depth": 2, "workload.vocabulary": 256, "workload.context": 16}
    star = {"network.topology": "star", "network.collectives": "ring", "network.bandwidth": "1Gbit/s"}
    (scenario,) = build_plan_scenarios("gpt2-124m", {**sizes, "mesh.shards": 4, **star, **changes}, {}).values()
    return scenario


def reduced(planned: RunEstimate) -> float:
    return sum(size for (purpose, _), size in planned.sent.items() if purpose == "grad_reduce")


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(1, 4), (4, 1), (2, 4)], ids=["fsdp", "ddp", "hsdp"])
def test_four_bytes_travel_for_each_number_of_a_gradient_and_two_for_a_parameter(mesh: tuple[int, int]) -> None:
    replicas, shards = mesh
    planned = plan(small(**{"mesh.replicas": replicas, "mesh.shards": shards}))
    numbers = planned.parameters
    scattered = numbers * (shards - 1) / shards
    summed = 2 * numbers / shards * (replicas - 1) / replicas
    assert reduced(planned) == pytest.approx(4 * (scattered + summed), rel=0.01)
    halved = plan(override(planned.scenario, {"wire.grads": "bf16"}))
    assert reduced(halved) == pytest.approx(reduced(planned) / 2, rel=1e-3)


def test_the_scenario_of_the_docs_sums_as_usual() -> None:
    assert load_scenario("scenarios/compression_at_scale.py").codecs["grads"] == "fp32"


@pytest.mark.slow
@pytest.mark.parametrize(("own", "other"), [("fp32", "bf16"), ("bf16", "fp32")])
def test_where_the_network_decides_the_step_is_told_both_ways(own: str, other: str) -> None:
    scenario = small(**{"wire.grads": own})
    found = plan_with_both_dtypes(scenario)
    assert found.otherwise == (other, plan(override(scenario, {"wire.grads": other})).step_seconds)
    assert found.to_dict()["step_seconds_with"] == {f"wire.grads={other}": found.otherwise[1]}
    (table,) = build_plan_tables([("one", found)])
    assert f"  step, gradients in {other}" in list(table.columns[0].cells)
    assert own in format_plan_header([found]).split("gradients: ")[1].split("\n")[0]


def test_plans_share_a_simulator_only_on_the_same_network() -> None:
    simulators = SimulatorCache()
    first = simulators.get(small())
    assert simulators.get(small(**{"wire.grads": "bf16", "optimizer.name": "muon"})) is first
    for changes in ({"network.bandwidth": 1e6}, {"mesh.shards": 2}, {"compute.mfu": 0.1}, {"overlap.policy": "none"}):
        assert simulators.get(small()) is not simulators.get(small(**changes))


@pytest.mark.slow
def test_what_hides_under_computing_in_bf16_may_not_in_fp32() -> None:
    fast = {"network.bandwidth": "4Tbit/s", "network.latency": 0, "compute.contention": 0, "compute.mfu": 0.4}
    found = plan_with_both_dtypes(small(**{"wire.grads": "bf16", **fast}))
    assert found.split["exposed_comm_seconds"] < MIN_STEP_FRACTION * found.step_seconds
    assert found.otherwise is not None


@pytest.mark.slow
def test_where_it_cannot_decide_nothing_is_planned_twice() -> None:
    for changes in ({"network.bandwidth": "100Tbit/s", "network.latency": 0}, {"mesh.shards": 1}):
        found = plan_with_both_dtypes(small(**changes))
        assert found.split["exposed_comm_seconds"] < MIN_STEP_FRACTION * found.step_seconds
        assert found.otherwise is None
    assert plan_with_both_dtypes(small(**{"wire.grads": "int8"})).otherwise is None
    formats = [small(), small(**{"wire.grads": "bf16"})]
    assert planner(formats) is plan
    assert planner(formats[:1]) is plan_with_both_dtypes
