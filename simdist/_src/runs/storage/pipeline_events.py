"""The micro-batches in a pipeline's simulated events, which themselves name only FSDP units and steps."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.clock.timing.event.types import Event, OpPosition
from simdist._src.clock.timing.periods import find_period
from simdist._src.worker.program.mesh_shape import MeshShape

#: Number of forward passes per step, over all stages, above which a pipeline is large.
_MAX_PASSES = 1024


def number_micro_batches(events: Iterable[Event]) -> dict[OpPosition, int]:
    """Return the micro-batch, counted from 1 across steps, of each forward and backward computation.

    A stage runs the same sequence of units for every micro-batch, and takes the micro-batches in order in both
    directions. Each repetition of that sequence is therefore one pass.
    """
    sequences: dict[tuple[int, str], list[tuple[OpPosition, str, str]]] = defaultdict(list)
    for event in events:
        if isinstance(op := event.op, ComputeOp) and op.purpose in PASSES and op.work == "training":
            sequences[event.places[0].worker, op.purpose].append((event.places[0], op.tensor, op.what))
    numbers: dict[OpPosition, int] = {}
    for sequence in sequences.values():
        sequence.sort()
        period = find_period([item[1:] for item in sequence])
        numbers |= {item[0]: index // period + 1 for index, item in enumerate(sequence)}
    return numbers


def count_trace_steps(mesh: MeshShape, events: Iterable[Event], usual: int) -> int:
    """Return the number of steps to trace, given events that cover the first step.

    That is ``usual`` or, for a large pipeline, 3. It is more if twice as many micro-batches as stages need more steps
    after the first, because an unflushed pipeline takes that long to show its steady state.
    """
    if mesh.stages == 1:
        return usual
    last = (event for event in events if event.step == 1 and event.places[0].worker == mesh.workers - 1)
    if not (micro_batches := max(number_micro_batches(last).values(), default=0)):
        return usual
    least = 3 if micro_batches * mesh.stages > _MAX_PASSES else usual
    return max(least, 2 * math.ceil(mesh.stages / micro_batches) + 1)
