"""What of a run's computing trains its model: a forward and a backward pass of every batch, each once.

What an optimizer or a compression computes is a price, not the work, and neither is a forward pass that runs again as
its activations were not kept: it is no part of a model's FLOPs (Chowdhery et al. 2022, PaLM, arXiv 2204.02311, app. B).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from simdist.communication.descriptors import ComputeOp, StepOps
from simdist.timing.compute.model import PASSES, ComputeModel


def useful_seconds(program: Sequence[StepOps], model: ComputeModel, *, checkpointed: bool = False) -> float:
    """Return the simulated seconds of some steps that are useful work, on average over the workers.

    They do not depend on the network.

    Args:
        checkpointed: the run had activation checkpointing. Earlier versions recorded a second forward pass as a part of
            the backward pass, which is then told by the memory that it moves.
    """
    steps = {id(step): step for step in program}  # most are the same object
    useful = {key: _useful(step, model.step_seconds(step), checkpointed) for key, step in steps.items()}
    return math.fsum(useful[id(step)] * _mean(model.slowness_in(number)) for number, step in enumerate(program, 1))


def _mean(values: Sequence[float]) -> float:
    return math.fsum(values) / len(values)


def _again(op: object) -> bool:
    """Whether an operation is a forward pass that a backward pass needs once more."""
    return isinstance(op, ComputeOp) and op.purpose == "backward" and op.what == "forward"


def _useful(step: StepOps, seconds: Mapping[tuple[int, int], float], checkpointed: bool) -> float:
    merged = checkpointed and not any(_again(op) for wave in step for op in wave)
    forward: dict[str, tuple[float, float]] = {}
    found = []
    for (wave, item), taken in sorted(seconds.items()):
        op = step[wave][item]
        assert isinstance(op, ComputeOp)
        if op.purpose not in PASSES or _again(op):
            continue
        found.append(taken)
        if op.purpose == "forward":
            forward[op.tensor] = op.memory_bytes, taken
        elif merged and op.tensor in forward:
            weights, once = forward[op.tensor]
            # a backward pass moves weights and gradients; what moves more has read the weights before, too
            if op.memory_bytes > 2 * weights:
                found.append(-once)
    return math.fsum(found)
