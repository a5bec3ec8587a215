"""Simulated overlap matches the stream timeline of PyTorch's FSDP2, given the same durations."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, WaveOps
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.communication.algorithms import Ring
from simdist.network import FullMesh, Star
from simdist.timing.overlap import FSDP
from tests.clock.timing.compute_models import model_with_speeds
from tests.training.parallelism.fsdp_streams import Work, ends, noted
from tests.training.parallelism.real_fsdp import fake_processes, train
from tests.training.parallelism.test_real_fsdp import CUTS, FROZEN, SECONDARY_CUTS, Cut, scenario

#: bytes per second of each link, and FLOP/s of each worker: between them, from nothing exposed to nothing hidden
BYTES = 1000.0
SPEEDS = [1e9, 1e5, 2000.0, 700.0, 250.0, 1.0]
PASSES = {"param_gather", "forward", "backward", "grad_reduce"}
MORE: dict[str, dict[str, Any]] = {
    "hsdp": {"mesh": {"replicas": 2, "shards": 2}},
    "checkpointing": {"activation_checkpointing": "full"},
    "selective checkpointing": {"activation_checkpointing": "selective"},
    "two micro-batches": {"accumulate": 2},
    "two micro-batches, each reduced": {"accumulate": 2, "accumulate_sync": "every"},
}


def check(chosen: Scenario, ahead: int = 1, within: float = 1e-9) -> None:
    """Hold a step's seconds against PyTorch's, up to the last gradient, at all speeds."""
    task = build_task(chosen)
    with fake_processes(chosen.workers), noted() as device:
        train(chosen, ahead=ahead, task=task)
    assert len(device.steps) == chosen.steps
    with build_engine(chosen, build_job(chosen, task)) as engine:
        (outcome,) = engine.steps(1, 1)
    step = tuple(wave for wave in outcome.ops if purposes(wave) & PASSES)
    for speed in SPEEDS:
        done = ends(device.work, partial(seconds, speed))
        theirs = max(done[: device.steps[-1]]) - max(done[: device.steps[-2]])
        if chosen.mesh.shape.secondary_shards > 1:
            ours = max(ends(list_work(chosen, step, ahead), partial(seconds, speed)))
        else:
            ours = simulator(chosen, speed, ahead).simulate(step).duration
        assert ours == pytest.approx(theirs, rel=within), speed


def list_work(chosen: Scenario, step: tuple[WaveOps, ...], ahead: int) -> list[Work]:
    """Return the policy's tasks without a network, on which two communicators would compete for links."""
    work: list[Work] = []
    latest: dict[str, tuple[int]] = {}
    for number, task in enumerate(FSDP(prefetch=ahead).graph(step).tasks):
        after = frozenset((*task.after, *latest.get(task.stream, ())))
        latest[task.stream] = (number,)
        if op := task.collective:
            work.append(Work(op.op, task.payload_bytes, chosen.mesh.shape.size(op.axis), after))
        else:
            work.append(Work("compute", sum(op.flops for op in task.ops if isinstance(op, ComputeOp)), 1, after))
    return work


def seconds(speed: float, one: Work) -> float:
    if one.op == "compute":
        return one.size / speed
    ways = 2 if one.op == "all_reduce" else 1
    return ways * (one.group_size - 1) / one.group_size * one.size / BYTES


def simulator(chosen: Scenario, speed: float, ahead: int) -> StepSimulator:
    compute = model_with_speeds([speed] * chosen.workers)
    # a link for each pair, so that the axes of a mesh do not meet
    topology = Star if 1 in (chosen.mesh.replicas, chosen.mesh.shards) else FullMesh
    network = topology(bandwidth=8 * BYTES, latency=0).network(chosen.workers)
    return StepSimulator(network, (chosen.mesh.replicas, chosen.mesh.shards), Ring(), compute, FSDP(prefetch=ahead))


def purposes(wave: WaveOps) -> set[str]:
    return {op.purpose for op in wave if isinstance(op, (CollectiveOp, ComputeOp))}


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("reshard", [None, True, False])
@pytest.mark.parametrize("cut", CUTS)
def test_step_time_matches_fsdp2(cut: str, reshard: bool | None) -> None:
    # where a unit returns what the last one in it returned, the inner one is gathered before it; nobody can tell that
    # from outside, and it matters only where the outer one has been freed
    check(scenario(CUTS[cut], (1, 4), reshard=reshard), within=0.01 if cut == "nested" and reshard else 1e-9)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("model", [*FROZEN, "Twice", "InTurns", "Unused", "Recycled"])
def test_step_time_matches_fsdp2_with_frozen_reused_or_unused_units(model: str) -> None:
    check(scenario(Cut(model), (1, 4)))


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("more", MORE.values(), ids=MORE)
def test_step_time_matches_fsdp2_with_hsdp_checkpointing_or_accumulation(more: dict[str, Any]) -> None:
    mesh = more.get("mesh", {"replicas": 1, "shards": 4})
    check(Scenario.from_dict({**scenario(CUTS["blocks"], (1, 4)).to_dict(), **more, "mesh": mesh}))


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("ahead", [2, 3])
def test_step_time_matches_fsdp2_with_deeper_prefetch(ahead: int) -> None:
    check(scenario(CUTS["blocks"], (1, 4)), ahead)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("cut", "ahead"), [*((cut, 1) for cut in SECONDARY_CUTS), ("blocks", 2), ("blocks", 3)])
def test_step_time_matches_fsdp2_with_secondary_shards(cut: str, ahead: int) -> None:
    # In these models, FSDP2 issues some collectives a little earlier or later, which a second communicator exposes.
    within = {"nested": 0.04, "make_frozen_start": 0.03, "make_frozen_block": 0.01, "make_frozen_all_but_head": 0.09}
    check(scenario(SECONDARY_CUTS[cut], (1, 4), reshard=2), ahead, within.get(cut, 1e-9))
