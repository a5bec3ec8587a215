"""Useful compute time of a run: one forward and one backward pass per batch.

Optimizer and compression work counts as overhead. So do forward passes recomputed for activation checkpointing, which
are not part of model FLOPs (Chowdhery et al. 2022, PaLM, arXiv 2204.02311, app. B).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from simdist._src.clock.communication.descriptors import ComputeOp, StepOps
from simdist._src.clock.timing.compute.roofline import PASSES, ComputeModel


def useful_seconds(program: Sequence[StepOps], model: ComputeModel, *, workers: Sequence[int] = ()) -> float:
    """Return the simulated seconds of useful compute in the given steps, averaged over workers.

    Useful compute is the forward and backward passes, without recomputation, optimizer or compression work. The result
    does not depend on the network.

    Args:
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
        useful = {key: _useful_step_seconds(step, own.step_seconds(step)) for key, step in steps.items()}
        for number, step in enumerate(program, 1):
            slowness = math.fsum(map(model.slowness_at_step(number).__getitem__, members)) / len(workers)
            terms.append(useful[id(step)] * slowness)
    return math.fsum(terms)


def _useful_step_seconds(step: StepOps, seconds: Mapping[tuple[int, int], float]) -> float:
    return math.fsum(duration for (wave, item), duration in seconds.items() if _is_useful(step[wave][item]))


def _is_useful(op: object) -> bool:
    """Return whether an operation is a pass, other than a forward pass that is recomputed during the backward pass."""
    return isinstance(op, ComputeOp) and op.purpose in PASSES and (op.purpose, op.what) != ("backward", "forward")
