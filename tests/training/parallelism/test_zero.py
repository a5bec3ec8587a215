"""ZeRO-1, ZeRO-2 and ``accumulate_sync: shards`` change the transfers and the memory of FSDP, but not its updates."""

import pytest

import simdist
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.runs.scenario.overrides import override
from tests.models.catalogue import MODELS
from tests.training.parallelism import test_real_fsdp
from tests.training.schedules.test_training_pass import Trained, close, scenario, sends_what_fsdp2_sends

pytestmark = test_real_fsdp.pytestmark

LAYOUTS = {
    "zero1": {"mesh.sharding": "optimizer"},
    "zero2": {"mesh.sharding": "gradients"},
    "shards": {"accumulate_sync": "shards"},
}
METHODS = {
    "adamw": {},
    "muon": {"optimizer": {"name": "muon", "lr": 0.02}},
    "orth_dion": {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}},
    "powersgd": {"compression.replicas": {"name": "powersgd", "rank": 1}},
    "median": {"compression.replicas": "geometric_median", "mesh.replicas": 3},
    "clipped": {"clip_grad_norm": 0.1, "clip_grad_scope": "replica"},
    "diloco": {"schedule": {"name": "diloco", "every": 2}},
}


def build_scenario(settings):
    return override(scenario((2, 2), steps=2, accumulate=3), settings)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_updates_equal_those_of_fsdp(layout, method, engine):
    base = build_scenario({**METHODS[method], "engine.name": engine})
    close(Trained(override(base, LAYOUTS[layout])).params, Trained(base).params, 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(("sharding", "scatters"), [("optimizer", 1), ("gradients", 7)])
def test_bytes_equal_the_closed_form(sharding, scatters):
    chosen = build_scenario({"mesh.sharding": sharding, "accumulate": 7})
    planned = plan(chosen)
    shard = 8 * planned.parameters / 2
    assert planned.sent == {
        ("param_gather", "shards"): shard,
        ("grad_reduce", "shards"): scatters * shard,
        ("grad_reduce", "replicas"): shard,
    }
    assert planned.ops == plan(chosen, SimulatorCache(repeats=False)).ops


def test_frozen_parameters_are_never_sent():
    frozen = test_real_fsdp.scenario(test_real_fsdp.Cut("make_frozen"), (1, 2))
    trained = Trained(override(frozen, LAYOUTS["zero1"]))
    sizes = {op: sum(x.payload_bytes for x in trained.seen() if x.op == op) for op in ("all_gather", "reduce_scatter")}
    assert sizes["all_gather"] == sizes["reduce_scatter"] > 0
    close(trained.params, Trained(frozen).params, 0)


@pytest.mark.external
@pytest.mark.slow
def test_one_average_per_step_sends_what_fsdp2_sends():
    sends_what_fsdp2_sends(MODELS["nanoGPT"].scenario((2, 2), steps=2, accumulate=3, accumulate_sync="shards"))


@pytest.mark.slow
@pytest.mark.parametrize(("sharding", "expected"), [("optimizer", 6 + 16 / 8), ("gradients", 2 + 20 / 8)])
def test_bytes_per_parameter_follow_the_zero_paper(sharding, expected):
    """Weights take 2 bytes, gradients 4, Adam with its master copy 12, and the temporary of its update 4."""
    settings = {"mesh.sharding": sharding, "workload.context": 16, "workload.vocabulary": 256, "accumulate": 2}
    planned = simdist.plan("llama3-8b", settings)
    assert planned.memory.in_use() / planned.parameters == pytest.approx(expected, rel=0.01)


@pytest.mark.slow
def test_a_run_resumes_on_ray_to_the_bit(cluster, tmp_path):
    chosen = build_scenario({**METHODS["orth_dion"], **LAYOUTS["zero2"], "lr_schedule.shape": "constant"})
    whole = simdist.run(chosen, out=tmp_path / "whole")
    simdist.run(override(chosen, {"steps": 1, "checkpoint.every": 1}), out=tmp_path / "part")
    resumed = simdist.resume(tmp_path / "part", steps=2, settings={"engine.name": "ray"})
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert resumed.summary[key] == whole.summary[key]
