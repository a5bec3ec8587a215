"""Plans with ``mesh.experts`` against closed forms, retiming and the plans without it."""

from __future__ import annotations

import pytest

import simdist
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.families import FAMILIES
from simdist._src.frontend.commands.plan_command import write_plan
from simdist._src.runs.scenario.loading import override
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.extras.planner.few_families import build_method
from tests.extras.planner.test_tensor_parallel import BASE, DEPTH, HIDDEN, STREAM, WIDTH

EXPERTS = 4
MOE = override(BASE, {"workload.experts": EXPERTS, "workload.active_experts": 2, "mesh.shards": 4, "mesh.experts": 2})
EXPERT_NUMEL = DEPTH * EXPERTS * 3 * WIDTH * HIDDEN
QWEN = {"hidden_size": 32, "moe_intermediate_size": 16, "num_experts": 4, "num_experts_per_tok": 2}
QWEN |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2}


def make_plan(**changes):
    return plan(override(MOE, {key.replace("__", "."): value for key, value in changes.items()}))


def test_expert_groups_are_consecutive_shards():
    mesh = MeshShape(replicas=2, shards=4, tensor=2, experts=2)
    groups = {axis: list(mesh.group(axis, 11)) for axis in ("experts", "expert_shards", "shards")}
    assert groups == {"experts": [9, 11], "expert_shards": [11, 15], "shards": [9, 11, 13, 15]}
    assert all(tuple(group) in mesh.list_groups(axis) for axis, group in groups.items())


@pytest.mark.slow
@pytest.mark.parametrize("shards", [2, 8])
@pytest.mark.parametrize(
    ("sharding", "gathers", "scatters"), [("full", 6, 1), ("optimizer", 1, 1), ("gradients", 1, 3)]
)
def test_bytes_equal_the_closed_form(sharding, gathers, scatters, shards):
    sent = make_plan(mesh__sharding=sharding, mesh__shards=shards, accumulate=3, wire__grads="fp32").sent
    assert sent["expert_backward", "experts"] == 3 * DEPTH * 2 * 2 * STREAM / 2
    assert sent["expert_forward", "experts"] == 3 * DEPTH * (2 * 2 * STREAM + 8 * EXPERTS) / 2
    others = EXPERT_NUMEL / 2 - EXPERT_NUMEL / shards
    assert sent.get(("param_gather", "expert_shards"), 0) == gathers * 2 * others
    assert sent.get(("grad_reduce", "expert_shards"), 0) == scatters * 4 * others


@pytest.mark.parametrize("size", [2, 4])
def test_workers_keep_their_state_and_flops_but_only_their_own_experts(size):
    whole, split = (make_plan(mesh__experts=n, mesh__sharding="optimizer", wire__grads="fp32") for n in (1, size))
    assert (split.parameters, split.flops, split.memory.held) == (whole.parameters, whole.flops, whole.memory.held)
    saved = whole.memory.moments["none"][-1].total - split.memory.moments["none"][-1].total
    assert saved == (2 + 4) * EXPERT_NUMEL * (1 - 1 / size)


@pytest.mark.slow
def test_unsharded_experts_accumulate_their_gradients_in_place():
    once, twice = (make_plan(mesh__experts=4, accumulate=n, workload__hidden=4096).memory for n in (1, 2))
    assert max(moment.unreduced for moment in twice.moments["none"]) < once.held["parameters"] / 2
    assert twice.moments["none"][-1].reduced == once.moments["none"][-1].reduced == once.held["parameters"]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("shards", "experts", "tensor"), [(2, 2, 2), (8, 4, 1), (4, 4, 1), (1, 1, 4)])
@pytest.mark.parametrize("family", FAMILIES, ids=lambda one: one.label)
def test_bytes_between_replicas_do_not_depend_on_the_layout(family, shards, experts, tensor):
    def count_sent(**mesh):
        sizes = {"workload.width": 512, "workload.hidden": 2048, "workload.depth": 8, "mesh.replicas": 2}
        scenario = override(
            MOE, {**sizes, **build_method(family, 512), **{f"mesh.{key}": n for key, n in mesh.items()}}
        )
        scenario = override(
            scenario, {"schedule.every": 1, "schedule.delay": 0} if hasattr(scenario.schedule, "delay") else {}
        )
        scenario = override(scenario, {"schedule.every": 1} if scenario.schedule.differs else {})
        if mesh["shards"] * mesh["tensor"] == 1 and scenario.optimizer.name == "muon":
            scenario = override(scenario, {"optimizer.form": "replicated"})
        return scenario.workers * sum(size for (_, axis), size in plan(scenario).sent.items() if axis == "replicas")

    expected = count_sent(shards=1, experts=1, tensor=1)
    # Every tensor-parallel worker sends the 17 norms and the 8 routers. Only beside PowerSGD's factors does that count.
    if family.label == "PowerSGD":
        expected += 2 * (tensor - 1) * 4 * (17 + 8 * EXPERTS) * 512
    assert count_sent(shards=shards, experts=experts, tensor=tensor) == pytest.approx(expected, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, pytest.param(2, marks=pytest.mark.cover(0))])
def test_shortcuts_and_retiming_give_the_time_of_a_new_plan(stages, tmp_path):
    network = {"topology": "two-level", "island_size": 2, "island_bandwidth": "80Mbit/s", "bandwidth": "8Mbit/s"}
    planned = make_plan(mesh__stages=stages, accumulate=2, overlap__policy="fsdp", network=network)
    write_plan(planned, tmp_path / "plan")
    (retimed,) = simdist.retime(tmp_path / "plan", bandwidth="2Mbit/s")
    slower = override(planned.scenario, {"network.bandwidth": "2Mbit/s"})
    for fresh in (plan(slower), plan(slower, SimulatorCache(shortcuts=False, repeats=False))):
        assert retimed.steps.simulated_seconds.iloc[-1] == pytest.approx(fresh.step_seconds, rel=1e-9)
    assert stages * planned.sent["expert_backward", "experts"] == 2 * DEPTH * 2 * STREAM


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "lora"), [pytest.param("qwen2_moe", None, marks=pytest.mark.cover(0)), ("qwen3_moe", 4)]
)
def test_hugging_face_models_divide_only_their_routed_experts(model, lora):
    workload = {"name": "transformers", "model": model, "config": QWEN, "context": 16, "batch": 3, "lora": lora}
    whole, split = (make_plan(workload=workload, mesh__experts=size) for size in (1, 2))
    assert (split.parameters, split.memory.held) == (whole.parameters, whole.memory.held)
    assert split.sent["expert_backward", "experts"] == 2 * STREAM
    if lora is None:
        assert split.flops == whole.flops
        assert split.sent["param_gather", "expert_shards"] == 2 * 2 * 3 * 32 * 16
    else:  # the adapters of the experts stay with them
        assert 0 < split.sent["grad_reduce", "expert_shards"] < split.sent["param_gather", "expert_shards"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"mesh__shards": 3}, "mesh: got experts 2 with shards 3"),
        ({"workload__experts": 3}, "mesh.experts: got 2 for layers of 3 experts"),
        ({"workload__experts": None, "workload__active_experts": None}, "mesh.experts: got 2 for a dense model"),
        ({"workload": "byte_gpt"}, "mesh.experts: got 2 with workload 'byte_gpt'"),
    ],
)
def test_layouts_that_cannot_be_planned_are_rejected(changes, message):
    with pytest.raises(InputError, match=message):
        make_plan(**changes)


def test_training_is_rejected_before_it_starts(tmp_path):
    with pytest.raises(InputError, match=r"mesh\.experts: got 2.*simdist plan.*simdist launch"):
        simdist.run(MOE, out=tmp_path / "run")
