"""Useful compute time of a run: one forward and one backward pass per batch.

Optimizer and compression work counts as overhead. So do forward passes recomputed for activation checkpointing, which
are not part of model FLOPs (Chowdhery et al. 2022, PaLM, arXiv 2204.02311, app. B).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from simdist.communication.descriptors import ComputeOp, StepOps
from simdist.timing.compute.roofline import PASSES, ComputeModel


def useful_seconds(
    program: Sequence[StepOps], model: ComputeModel, *, checkpointed: bool = False, workers: Sequence[int] = ()
) -> float:
    """Return the simulated seconds of useful compute in the given steps, averaged over workers.

    Useful compute is the forward and backward passes, without recomputation, optimizer or compression work. The result
    does not depend on the network.

    Args:
        checkpointed: whether the run used activation checkpointing. Runs stored by older versions merge the recomputed
            forward pass into the backward pass; it is then detected by its memory traffic and subtracted.
        workers: the workers that run ``program``; by default, all.
    """
    steps = {id(step): step for step in program}  # most steps are the same object
    workers = workers or range(model.workers)
    by_device: dict[int, list[int]] = {}
    for worker in workers:
        by_device.setdefault(id(model.get_worker_model(worker)), []).append(worker)
    terms = []
    for members in by_device.values():
        own = model.get_worker_model(members[0])
        useful = {key: _useful_step_seconds(step, own.step_seconds(step), checkpointed) for key, step in steps.items()}
        for number, step in enumerate(program, 1):
            slowness = math.fsum(map(model.slowness_at_step(number).__getitem__, members)) / len(workers)
            terms.append(useful[id(step)] * slowness)
    return math.fsum(terms)


def _is_recomputation(op: object) -> bool:
    """Return whether an operation is a forward pass recomputed during the backward pass."""
    return isinstance(op, ComputeOp) and op.purpose == "backward" and op.what == "forward"


def _useful_step_seconds(step: StepOps, seconds: Mapping[tuple[int, int], float], checkpointed: bool) -> float:
    merged = checkpointed and not any(_is_recomputation(op) for wave in step for op in wave)
    forward: dict[str, tuple[float, float]] = {}
    terms = []
    for (wave, item), duration in sorted(seconds.items()):
        op = step[wave][item]
        assert isinstance(op, ComputeOp)
        if op.purpose not in PASSES or _is_recomputation(op):
            continue
        terms.append(duration)
        if op.purpose == "forward":
            forward[op.tensor] = op.memory_bytes, duration
        elif merged and op.tensor in forward:
            weights, forward_seconds = forward[op.tensor]
            # A backward pass moves weights and gradients; any more traffic indicates a recomputed forward pass.
            if op.memory_bytes > 2 * weights:
                terms.append(-forward_seconds)
    return math.fsum(terms)
