"""Which runs stream their parameters, and the memory that ``simdist check`` and the check before a run assume."""

from dataclasses import replace

import pytest
import torch

import simdist
from simdist._src.base.machine import limits
from simdist._src.base.machine.limits import Capacity
from simdist._src.engines.engine import LocalEngine
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.models.activation_memory import LiveMemoryTracker
from simdist._src.runs import streaming_choice
from simdist._src.runs.builders import build_job, build_program, build_task, build_wiring
from simdist._src.runs.process_memory import (
    TOLERANCE,
    estimate_heap_slack,
    estimate_least_memory,
    estimate_pass_bytes,
    estimate_peak_bytes,
    estimate_tensor_bytes,
)
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.streaming_choice import explain_whole_model
from simdist.errors import InputError
from tests.training.parallelism.test_streaming import describe_module, select_streaming

#: 54 MB of parameters, which no test allocates.
LARGE = {"name": "decoder", "width": 256, "depth": 16, "heads": 4, "hidden": 768, "vocabulary": 256, "context": 8}
LARGE |= {"batch": 1, "validation_batches": 1}
SMALL = LARGE | {"width": 8, "depth": 2, "hidden": 8}


@pytest.fixture(autouse=True)
def small_machine(monkeypatch):
    """Let whole copies of LARGE fill this machine, as far as the choice of streaming is concerned."""
    monkeypatch.setattr(streaming_choice, "machine_memory", lambda: 10**9)


def build(**settings):
    base = {"steps": 1, "workload": LARGE, "mesh": {"shards": 4}, "optimizer": {"name": "adamw", "lr": 0.01}}
    scenario = Scenario.from_dict(base | {"engine": {"name": "ray", "workers_per_actor": 1}} | settings)
    return scenario, build_job(scenario, build_task(scenario))


@pytest.mark.slow
@pytest.mark.cover(11)
@pytest.mark.parametrize(
    ("settings", "workers", "reason"),
    [
        ({}, 1, None),
        ({}, 2, None),
        ({}, 4, "one process"),
        ({"workload": LARGE | {"batch": 64, "context": 64}}, 2, "activations of 2 workers"),
        ({"workload": SMALL}, 1, "small"),
        ({"workload": SMALL, "engine": {"streaming": True}}, 4, None),
        ({"engine": {"streaming": False}}, 1, "engine.streaming"),
        ({"engine": {"name": "ray", "block": "stacked"}}, 1, "stacked"),
        ({"engine": {"lockstep": False}}, 1, "lockstep"),
        ({"mesh": {"replicas": 4}}, 1, "one shard"),
        ({"mesh": {"shards": 4, "sharding": "gradients"}}, 1, "mesh.sharding"),
        ({"accumulate": 2}, 1, "accumulate_sync"),
        ({"accumulate": 2, "accumulate_sync": "shards"}, 1, None),
        ({"workload": describe_module("Plain"), "engine": {"name": "ray", "streaming": True}}, 2, "workers_per_actor"),
        ({"workload": {"name": "teacher"}, "engine": {"streaming": True}}, 1, "Task"),
    ],
)
def test_the_choice_names_its_reason(settings, workers, reason):
    scenario, job = build(**settings)
    found = explain_whole_model(scenario, job, workers)
    assert found is None if reason is None else reason in found


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize(
    ("places", "copies", "streams"),
    [("aaaa", 8.1, False), ("aaaa", 7.9, True), ("abbc", 4.1, False), ("abbc", 3.9, True)],
)
def test_the_default_streams_if_whole_models_take_half_of_any_memory(device, places, copies, streams):
    scenario, job = build(engine={"name": "ray", "device": device})
    size = copies * (estimate_tensor_bytes(scenario, job, 1) + estimate_heap_slack(scenario, job, 1))
    hosts = [] if device == "cpu" else [Capacity("host", "host", 10**12)]
    capacities = [[*hosts, Capacity(place, place, size)] for place in places]
    assert (explain_whole_model(scenario, job, 1, capacities) is None) == streams


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "shards", "line"),
    [
        ({"streaming": True}, 2, "one unit at a time"),
        ({"streaming": True}, 1, "one shard"),
        ({"streaming": True, "lockstep": False}, 2, "lockstep"),
        ({}, 2, None),
    ],
)
def test_a_run_says_that_it_streams_or_falls_back(engine, shards, line, capsys, tmp_path):
    simdist.run(build(workload=SMALL, engine=engine, mesh={"shards": shards})[0], tmp_path / "run", progress=False)
    lines = [text for text in capsys.readouterr().err.splitlines() if "engine.streaming" in text]
    assert [line in text for text in lines] == ([True] if line else [])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "path"), [("Plain", "one unit"), ("Aliased", "'head.weight'")])
def test_check_tries_a_module_that_the_driver_builds_whole(name, path, monkeypatch):
    monkeypatch.setattr(streaming_choice, "_explain_default", lambda *_: None)
    assert path in check_scenario(build(workload=describe_module(name))[0]).partition("# gathers:")[2].splitlines()[0]


@pytest.mark.slow
def test_a_streaming_actor_needs_its_state_its_gradients_and_a_few_units():
    scenario, job = build()
    streamed = select_streaming(scenario, job, 1)
    root, block, *_ = (4 * unit.numel for unit in job.layout().units)
    model = root + 16 * block
    activations = job.task.estimate_activation_bytes(torch.float32) + 4 * scenario.workload.count_unfused_elements()
    # A shard of the parameters, of two moments and of the gradients.
    expected = 4 * model / 4 + root + 3 * block + activations
    assert estimate_tensor_bytes(scenario, streamed, 1) == pytest.approx(expected, rel=1e-3)
    assert estimate_least_memory(scenario, streamed, 1) == pytest.approx((expected / TOLERANCE, 0), rel=1e-3)
    gathers_for_validation = replace(streamed, evaluates_shards=False)
    assert (
        estimate_pass_bytes(scenario, gathers_for_validation, 1) == estimate_pass_bytes(scenario, streamed, 1) + model
    )


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"optimizer": {"name": "muon", "lr": 0.01}},
        {"mesh": {"replicas": 2}, "schedule": {"name": "diloco", "every": 1}},
        pytest.param(
            {"workload": LARGE | {"width": 64, "depth": 4, "batch": 16, "context": 32}}, marks=pytest.mark.slow
        ),
    ],
)
def test_the_estimate_matches_the_tensors_of_a_real_step(settings):
    scenario, job = build(**{"workload": LARGE | {"width": 64, "depth": 4}, "mesh": {"shards": 2}} | settings)
    engine = LocalEngine.inline(build_program(scenario, job), scenario.mesh.shape, build_wiring(scenario), 0)
    with LiveMemoryTracker() as tracker:
        job.task.batch(0, 1)
        corpus = tracker.live_bytes
        with engine:
            next(engine.steps(1, 1))
    assert estimate_tensor_bytes(scenario, job, 2) == pytest.approx(tracker.peak - corpus, rel=TOLERANCE - 1)


@pytest.mark.slow
def test_the_peak_includes_the_logits_of_validation():
    scenario, job = build(workload=SMALL | {"vocabulary": 4096, "context": 128}, mesh={"shards": 2})
    engine = LocalEngine.inline(build_program(scenario, job), scenario.mesh.shape, build_wiring(scenario), 0)
    with LiveMemoryTracker() as tracker:
        job.task.batch(0, 1)
        corpus = tracker.live_bytes
        with engine:
            next(engine.steps(1, 1))
    assert estimate_peak_bytes(scenario, job, 2) == pytest.approx(tracker.peak - corpus, rel=0.05)


def test_malloc_keeps_memory_only_if_the_whole_model_is_allocated_on_its_heap():
    scenario, job = build(workload=LARGE | {"vocabulary": 2**15})
    blocks = sum(4 * unit.numel for unit in job.layout().units[1:])
    assert estimate_heap_slack(scenario, job, 1) == pytest.approx(2.5 * blocks, rel=1e-3)
    assert estimate_heap_slack(scenario, job, 4) == pytest.approx(0.5 * blocks, rel=1e-3)
    assert estimate_heap_slack(scenario, select_streaming(scenario, job, 1), 1) == 0


@pytest.mark.slow
def test_check_prints_the_path_and_the_memory_of_an_actor():
    scenario, job = build()
    size = 1.15 * estimate_tensor_bytes(scenario, select_streaming(scenario, job, 1), 1)
    text = check_scenario(scenario)
    assert "# gathers: one unit at a time\n" in text
    assert f"# memory per actor of 1 worker: about {size / 1e6:.0f}MB" in text
    assert "# gathers: the whole model, because the mesh has one shard" in check_scenario(build(mesh={})[0])


@pytest.mark.slow
def test_a_run_that_cannot_fit_is_rejected_before_it_allocates(monkeypatch, tmp_path):
    scenario, job = build(engine={})
    least = estimate_least_memory(scenario, job, 4).host
    monkeypatch.setattr(limits, "machine_memory", lambda: least - 1)
    with pytest.raises(InputError, match="workload 'decoder'"):
        simdist.run(scenario, tmp_path / "run", progress=False)
    assert not (tmp_path / "run").exists()
