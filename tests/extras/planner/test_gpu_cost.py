"""The cost of emulating a run on one GPU follows from the plans of a plain loop."""

import pytest

from simdist import Scenario
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.dry_runs import SimulatorCache
from simdist._src.extras.planner.gpu_cost import EMULATION_SLOWDOWN, estimate_gpu_cost
from simdist._src.runs.scenario.overrides import override

MODEL = {"name": "decoder", "width": 1024, "depth": 1, "heads": 8, "hidden": 4096, "vocabulary": 256, "context": 16}
LOOP = Scenario.from_dict({"steps": 1, "workload": MODEL, "optimizer": {"name": "adamw", "lr": 0.1}})
WEIGHTS = 4 * LOOP.workload.size().parameters


def estimate(changes):
    return estimate_gpu_cost(override(LOOP, {"compute.device": "cpu-core", **changes}), "a100", SimulatorCache())


@pytest.mark.parametrize(("schedule", "loops"), [("every_step", 1), ("diloco", 2)])
def test_a_step_is_the_plain_loops_on_the_global_batch_or_on_each_replicas(schedule, loops):
    run = {"mesh": {"replicas": 2, "shards": 4}, "accumulate": 3, "workload.batch": 5, "schedule.name": schedule}
    plain = override(LOOP, {"workload.batch": 120 // loops, "compute": {"device": "a100", "software": "fused"}})
    assert estimate(run).step_seconds == pytest.approx(EMULATION_SLOWDOWN * loops * plan(plain).step_seconds)


def test_memory_grows_with_the_replicas_and_their_state_but_not_with_shards_or_the_batch():
    one = estimate({}).memory_bytes
    # Weights, two moments, and gradients as computed and as packed.
    assert one == pytest.approx(5 * WEIGHTS, rel=0.01)
    assert estimate({"mesh.shards": 4, "workload.batch": 4096}).memory_bytes == pytest.approx(one, rel=0.01)
    two = estimate({"mesh.replicas": 2}).memory_bytes
    assert two == pytest.approx(2 * one, rel=0.01)
    # Each replica adds its anchor and the outer momentum.
    local = estimate({"mesh.replicas": 2, "schedule.name": "diloco"}).memory_bytes
    assert local - two == pytest.approx(4 * WEIGHTS, rel=0.01)


def test_replicas_share_the_memory_of_the_activations():
    long = {"workload.context": 2**15, "workload.width": 64, "workload.hidden": 64}
    assert estimate(long | {"mesh.replicas": 4}).memory_bytes == pytest.approx(estimate(long).memory_bytes, rel=0.05)


def test_a_schedule_without_a_dry_run_is_estimated_too():
    cost = estimate({"mesh.replicas": 3, "schedule.name": "async_server"})
    assert cost.memory_bytes >= 2 * estimate({}).memory_bytes
