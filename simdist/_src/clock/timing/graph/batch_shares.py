"""The tasks of a recorded step that a replica runs if it trains on only a share of the batch.

Of the micro-batches that precede a reduction, it skips the first ones with their collectives, and may run a smaller
one next. Its times are thus those of a program with fewer micro-batches.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import pairwise

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.clock.timing.graph.tasks import SKIPPED, StepGraph
from simdist._src.worker.program.transfer_labels import BLOCKED_PASSES

_GATHER = "param_gather"
#: Purposes of the collectives that belong to one micro-batch.
_PASS_TRANSFERS = (_GATHER, *BLOCKED_PASSES)


def skip_micro_batches(graph: StepGraph, seconds: Floats, share: float, kernels: Container[int]) -> Floats:
    """Return the task durations of a worker with ``share`` of the batch, with :data:`SKIPPED` for unused collectives.

    Args:
        seconds: the durations with every pass scaled by ``share``; shape [tasks].
        kernels: by index, the tasks that stand for the kernels of the preceding collective.
    """
    filled, seconds = dict(_fill_micro_batches(graph.step, share)), seconds.copy()
    # If only the first micro-batch gathers the parameters, the others need that gather too.
    last = max(find_micro_batches(graph.step), default=len(graph.step))
    gathers_each = any(getattr(op, "purpose", "") == _GATHER for wave in graph.step[last : last + 1] for op in wave)
    for number, task in enumerate(graph.tasks):
        if not task.places or (fraction := filled.get(task.places[0][0])) is None:
            continue
        purpose = getattr(task.ops[0], "purpose", "")
        if purpose == _GATHER and not gathers_each:
            continue
        if task.computes and purpose in PASSES:
            seconds[number] *= fraction / share
        elif task.collective is not None and purpose in _PASS_TRANSFERS and not fraction:
            seconds[number] = SKIPPED
            if number + 1 in kernels:
                seconds[number + 1] = 0.0
            for coding, neighbors in (("encode", task.after), ("decode", graph.dependents[number])):
                seconds[[n for n in neighbors if getattr(graph.tasks[n].ops[0], "purpose", "") == coding]] = 0.0
    return seconds


def _fill_micro_batches(step: StepOps, share: float) -> Iterator[tuple[int, float]]:
    """Yield each wave with the fraction of its micro-batch that is run."""
    pending: list[range] = []
    for start, stop in pairwise([*find_micro_batches(step), len(step)]):
        pending.append(range(start, stop))
        transfers = (op for wave in step[start:stop] for op in wave if isinstance(op, CollectiveOp))
        if stop == len(step) or any(op.purpose == "grad_reduce" for op in transfers):
            for later, waves in enumerate(reversed(pending)):
                fraction = min(1.0, max(0.0, round(share * len(pending) - later, 12)))
                yield from ((wave, fraction) for wave in waves)
            pending = []


def find_micro_batches(step: StepOps) -> Iterator[int]:
    """Yield the first wave of each micro-batch: its first gather, or else its first forward pass."""
    (forward, backward), in_forward = PASSES, False
    gathers: list[int] = []
    for number, wave in enumerate(step):
        purposes = {getattr(op, "purpose", "") for op in wave}
        if _GATHER in purposes:
            gathers.append(number)
        elif backward in purposes:
            in_forward, gathers = False, []
        elif forward in purposes and not in_forward:
            in_forward = True
            yield min(gathers, default=number)
