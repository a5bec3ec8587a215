"""The layouts that the searches try, and the order in which they rule each other out."""

import pytest

from simdist import Scenario
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.layout_search import LayoutSearch
from simdist._src.extras.planner.memory_fit import probe_memory
from simdist._src.extras.planner.pass_layouts import (
    PassLayout,
    bound_step_seconds,
    list_all_layouts,
    list_smaller_layouts,
)
from simdist._src.runs.scenario.overrides import override
from simdist.errors import InputError

MODEL = {"name": "decoder", "width": 64, "depth": 2, "heads": 2, "hidden": 128, "vocabulary": 256, "context": 64}
KEEP_CHECKPOINTING = ["activation_checkpointing"]


def build(batch=2, accumulate=1, shards=2):
    return Scenario(
        steps=1,
        workload={**MODEL, "batch": batch},
        optimizer={"name": "sgd", "lr": 0.1},
        mesh={"shards": shards},
        accumulate=accumulate,
        compute={"device": "h100"},
    )


def summarize(layouts):
    return [(layout.batch, layout.sharding, layout.sync) for layout in layouts]


@pytest.mark.parametrize(
    ("shards", "fixed", "expected"),
    [
        (1, [], [(2, "full", "last"), (1, "full", "last")]),
        (2, ["mesh.sharding"], [(2, "full", "last"), (1, "full", "last"), (1, "full", "shards")]),
        (
            2,
            ["accumulate_sync"],
            [
                *((2, sharding, "last") for sharding in ("optimizer", "full")),
                *((1, sharding, "last") for sharding in ("optimizer", "gradients", "full")),
            ],
        ),
    ],
)
def test_all_layouts_keep_the_fixed_keys(shards, fixed, expected):
    assert summarize(list_all_layouts(build(shards=shards), [*KEEP_CHECKPOINTING, *fixed])) == expected


def test_micro_batches_divide_the_batch_and_at_least_halve():
    layouts = list_all_layouts(build(batch=4, accumulate=3, shards=1), KEEP_CHECKPOINTING)
    assert [layout.batch for layout in layouts] == [12, 6, 4, 3, 1]


def test_smaller_layouts_reduce_each_micro_batch_only_if_they_accumulate():
    layouts = [layout for layout in list_smaller_layouts(build()) if layout.checkpointing == "full"]
    assert summarize(layouts) == [(2, "full", "last"), (1, "full", "last"), (1, "full", "shards")]


def test_overrides_keep_the_global_batch():
    assert PassLayout(2, "none", "full", "last").describe(build()) == {}
    assert PassLayout(3, "full", "gradients", "shards").describe(build(batch=6, accumulate=5)) == {
        "mesh.sharding": "gradients",
        "workload.batch": 3,
        "accumulate": 10,
        "accumulate_sync": "shards",
        "activation_checkpointing": "full",
    }


def test_a_layout_rules_out_those_with_more_work():
    plain = PassLayout(2, "none", "optimizer", "last")
    for other in (plain._replace(batch=1), plain._replace(checkpointing="full")):
        assert (plain.computes_no_more(other, False), other.computes_no_more(plain, False)) == (True, False)
    assert not plain.computes_no_more(plain._replace(batch=1), True)
    for other in (plain._replace(sharding="gradients"), plain._replace(sharding="full"), plain._replace(sync="shards")):
        assert (plain.sends_no_more(other), other.sends_no_more(plain)) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize(("headroom", "batch"), [(1.1, 4), (1.2, 8)])
def test_a_faster_layout_needs_sixteen_percent_of_spare_memory(headroom, batch):
    cache = SimulatorCache()
    needed = probe_memory(build(batch=8, shards=1), cache).memory.reserved()
    scenario = override(build(batch=1, accumulate=8, shards=1), {"compute.memory": round(headroom * needed)})
    _, fit = LayoutSearch(scenario, [*KEEP_CHECKPOINTING, "compute.software"], cache).plan_fastest(scenario)
    assert fit.settings["workload.batch"] == batch


@pytest.mark.slow
@pytest.mark.parametrize("matmul", [None, "fp8"])
def test_the_bound_of_a_step_is_the_time_of_its_passes_in_their_dtype(matmul):
    settings = {"workload.width": 4096, "workload.context": 4096, "precision.param_dtype": "bfloat16"}
    scenario = override(build(shards=1), {**settings, **({"precision.matmul": matmul} if matmul else {})})
    cache = SimulatorCache()
    job, _ = cache.record(scenario, cache.get_task(scenario))
    busy = plan(scenario, cache).busy
    assert bound_step_seconds(scenario, job, "none") == pytest.approx(busy["forward"] + busy["backward"])


@pytest.mark.slow
def test_a_plan_outside_lockstep_is_limited_by_the_product_of_its_sizes():
    sizes = {"mesh.replicas": 64, "steps": 128, "accumulate": 33, "schedule": "gossip"}
    with pytest.raises(InputError, match=r"270,?336"):
        plan(override(build(shards=1), sizes))
