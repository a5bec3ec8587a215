"""Memory as people save it: frozen weights in 16 bits, a chunked loss, and outer state in host memory."""

from __future__ import annotations

import json

import pytest

import simdist
from simdist._src.extras.planner import memory_fit
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.memory_fit import fit_memory
from simdist._src.extras.planner.memory_savings import LOSS_CHUNKS, list_memory_notes
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.sites import SiteLayout

SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 64}
WIDE_HEAD = {"workload.vocabulary": 32768, "workload.context": 1024, "activation_checkpointing": "full"}
DILOCO = {"schedule": {"name": "diloco", "every": 2}}
CACHE = SimulatorCache()


def plan_sites(settings, sites=2, link="1Gbit/s,1ms", model="gpt2-124m"):
    small = SMALL if model == "gpt2-124m" else {}
    (scenario,) = build_plan_scenarios(model, small | settings, {}, SiteLayout(sites, 1, link)).values()
    return plan(scenario, CACHE)


@pytest.mark.slow
def test_a_chunked_loss_holds_one_chunk_of_the_logits_and_of_their_gradient():
    settings = WIDE_HEAD | {"workload.batch": 16, "compute.software": "fused"}
    whole, halves, quarters = (plan_sites(settings | {"compute.loss_chunks": count}) for count in (1, 2, 4))
    logits = 16 * 1024 * 32768 * 2
    assert halves.memory.in_use() - quarters.memory.in_use() == 2 * (logits / 2 - logits / 4)
    assert whole.memory.in_use() - halves.memory.in_use() == pytest.approx(logits, rel=0.1)
    assert whole.step_seconds == quarters.step_seconds


@pytest.mark.slow
def test_two_chunks_fuse_the_loss_of_software_that_does_not():
    settings = WIDE_HEAD | {"workload.batch": 16, "compute.software": "eager"}
    halves, quarters = (plan_sites(settings | {"compute.loss_chunks": count}) for count in (2, 4))
    logits = 16 * 1024 * 32768 * 2
    assert halves.memory.in_use() - quarters.memory.in_use() == 2 * (logits / 2 - logits / 4)


@pytest.mark.parametrize(("optimizer", "copies"), [("adamw", 1), ("muon", 0)])
def test_a_fused_elementwise_optimizer_saves_one_copy_of_the_parameters(optimizer, copies):
    settings = {"optimizer": {"name": optimizer, "lr": 0.01}}
    plain = plan_sites(settings)
    fused = plan_sites(settings | {"compute.fused_optimizer": True})
    before, after = (one.memory.moments["none"][-1].working for one in (plain, fused))
    assert before - after == copies * 4 * plain.parameters
    assert plain.step_seconds == fused.step_seconds


def test_dipaco_with_one_path_pays_for_the_same_copies_as_diloco():
    settings = {"schedule": {"name": "dipaco", "every": 2, "experts": [1]}}
    on_device = plan_sites(settings, sites=1, link=None)
    offloaded = plan_sites(settings | {"schedule.offload": True}, sites=1, link=None)
    size = 4 * on_device.parameters
    assert offloaded.step_seconds - on_device.step_seconds == pytest.approx(5 * size / 48e9 / 2, rel=1e-6)


@pytest.mark.slow
def test_offloaded_outer_state_leaves_the_device_and_costs_its_copies():
    on_device = plan_sites(DILOCO)
    offloaded = plan_sites(DILOCO | {"schedule.offload": True})
    size = 4 * on_device.parameters
    assert offloaded.memory.to_dict()["host_bytes"] == 2 * size  # the anchor and the momentum
    assert on_device.memory.reserved() - offloaded.memory.reserved() == 2 * size
    # The anchor moves three times and the momentum twice, over the H100's PCIe 5, once in two steps.
    assert offloaded.step_seconds - on_device.step_seconds == pytest.approx(5 * size / 48e9 / 2, rel=1e-6)
    assert offloaded.sent == on_device.sent
    assert any("host memory" in note for note in list_memory_notes(offloaded))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "key", "value"),
    [
        (DILOCO, "schedule.offload", True),
        ({"workload.depth": 12}, "compute.fused_optimizer", True),
        (WIDE_HEAD | {"workload.context": 8192, "workload.window": 8192}, "compute.loss_chunks", LOSS_CHUNKS),
    ],
)
def test_the_search_takes_only_the_saving_that_is_needed_before_it_splits_a_replica(settings, key, value):
    settings = settings | {"activation_checkpointing": "full"}
    needed = plan_sites(settings | {key: value}, 4).memory.reserved()
    estimate = plan_sites(settings | {"compute.memory": int(1.01 * needed)}, 4)
    fit = fit_memory(estimate, CACHE)
    assert fit.settings == {key: value}
    assert fit.plan.memory.reserved() == needed
    assert any(note.startswith(f"{key}=") for note in list_memory_notes(estimate))


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "is_offered"), [(1e9, True), (2, False)])
def test_a_replica_is_split_across_sites_only_if_that_is_not_absurdly_slow(monkeypatch, limit, is_offered):
    monkeypatch.setattr(memory_fit, "MAX_SLOWDOWN", limit)
    monkeypatch.setattr(memory_fit, "MAX_PIPELINE_WORKERS", 0)
    settings = {"schedule": {"name": "diloco", "every": 20, "offload": True}, "activation_checkpointing": "full"}
    needed = plan_sites(settings, 4).memory.reserved()
    fit = fit_memory(plan_sites(settings | {"compute.memory": int(0.9 * needed)}, 4), CACHE)
    assert (fit.plan is not None) == is_offered
    assert (fit.settings.get("mesh.shards") == 2) == is_offered
    assert [one["mesh.shards"] for one in fit.rejected.values()] == ([] if is_offered else [2])


@pytest.mark.parametrize(("stored", "size"), [("bfloat16", 2), ("float32", 4), (None, 4)])
def test_frozen_weights_count_in_the_dtype_of_the_checkpoint(tmp_path, stored, size):
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": 256, "dtype": stored}
    (tmp_path / "config.json").write_text(json.dumps(config | sizes))
    estimate = plan_sites({"workload.lora": 4, "workload.context": 16}, 1, None, str(tmp_path))
    frozen = 2 * 256 * 64 + 4 * 64 * 64 + 3 * 64 * 128 + 3 * 64
    assert estimate.memory.held["parameters"] == size * frozen + 4 * (estimate.parameters - frozen)
    notes = " ".join(list_memory_notes(estimate))
    assert ("counted in bfloat16" in notes) == (size == 2)
    assert ("config.json" in notes) == (stored is None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule", [{"name": "sparseloco"}, {"name": "muloco"}, {"name": "streaming_diloco", "fragments": 2, "delay": 1}]
)
def test_each_variant_of_diloco_can_offload_its_outer_state(schedule):
    settings = {"schedule": {**schedule, "every": 4}}
    if schedule["name"] == "muloco":
        settings["optimizer"] = {"name": "muon", "lr": 0.02}
    on_device = plan_sites(settings)
    offloaded = plan_sites(settings | {"schedule.offload": True})
    assert offloaded.memory.offloaded == on_device.memory.held["outer"] > 0
    assert offloaded.step_seconds > on_device.step_seconds
    assert offloaded.sent == on_device.sent


@pytest.mark.slow
def test_offloading_changes_the_time_of_a_run_but_not_its_parameters(tmp_path):
    def train(offload):
        schedule = {"name": "diloco", "every": 2, "offload": offload}
        settings = {"steps": 4, "workload": "teacher", "optimizer": {"name": "adamw", "lr": 0.01}, "schedule": schedule}
        scenario = simdist.Scenario.from_dict({**settings, "mesh": {"replicas": 2, "shards": 2}})
        return simdist.run(scenario, tmp_path / str(offload), progress=False).summary

    on_device, offloaded = map(train, (False, True))
    assert offloaded["params_sha256"] == on_device["params_sha256"]
    assert offloaded["simulated_seconds"] > on_device["simulated_seconds"]
