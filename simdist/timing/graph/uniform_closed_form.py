"""Closed-form evaluation of a task graph whose times are the same on all workers.

If all workers start together and compute equally fast, and each collective takes equally long in all of its groups, one
worker represents them all. This module then gives bitwise the same times as :mod:`simdist.timing.graph.closed_form`,
with scalars in place of arrays over the workers.
"""

from __future__ import annotations

import numpy as np

from simdist.network.array_types import Floats
from simdist.timing.collectives.durations import CollectiveTimer
from simdist.timing.collectives.route_sets import Index
from simdist.timing.compute.scheduler import ScalarScheduler
from simdist.timing.graph.closed_form import LinkUse, TaskTimes, is_uncontended
from simdist.timing.graph.tasks import SKIPPED, StepGraph

#: The blocks of a model are alike, so contention usually shows within this many collectives.
_EARLY_CHECK = 32


class WorkersDifferError(Exception):
    """Raised if the task times may differ between workers, so that each worker must be evaluated."""


def evaluate_uniform(graph: StepGraph, timer: CollectiveTimer, seconds: Floats, lag: Floats) -> TaskTimes | None:
    """Return the task times on constant links, or None if collectives contend for a link.

    The returned arrays are read-only views of one worker's times.

    Args:
        seconds: duration of each compute or sleep task, and zero for collectives; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].

    Raises:
        WorkersDifferError: if the workers' start times, task durations or collective durations are not all equal.
    """
    if not (is_uniform(lag) and is_uniform(seconds)):
        raise WorkersDifferError
    origin, scheduler = float(lag[0]), ScalarScheduler()
    begins: list[float] = []
    ends: list[float] = []
    uses: list[LinkUse] = []
    known: dict[object, tuple[float, float, Index]] = {}
    for task, dependencies, duration in zip(graph.tasks, graph.dependencies, seconds[:, 0].tolist(), strict=True):
        begin = origin
        for earlier in dependencies:
            if ends[earlier] > begin:
                begin = ends[earlier]
        op = task.collective
        if op is None:
            begin, end = scheduler.add(begin, duration) if task.computes else (begin, begin + duration)
        elif task.is_diagnostic or duration == SKIPPED:
            end = begin
        else:
            key = op.axis, op.op, task.payload_bytes, op.root, task.first
            if key not in known:
                delays = timer.planner.task_delays(task)
                durations = timer.compute_constant_durations(*key[:4])
                if durations is None:
                    return None
                if durations.common_seconds is None or not (delays is None or is_uniform(delays)):
                    raise WorkersDifferError
                known[key] = 0.0 if delays is None else float(delays[0]), durations.common_seconds, durations.all_links
            delay, length, links = known[key]
            start = begin + delay
            end = start + length
            if end > start:
                uses.append((start, end, links))
                if len(uses) == _EARLY_CHECK and not is_uncontended(uses, timer.num_links):
                    return None
        begins.append(begin)
        ends.append(end)
    if not is_uncontended(uses, timer.num_links):
        return None
    begin_times, end_times = (np.broadcast_to(np.array(times)[:, None], seconds.shape) for times in (begins, ends))
    return TaskTimes(begin_times, end_times, np.full(len(lag), max([origin, *ends])))


def merge_columns(values: Floats) -> Floats:
    """Return ``values`` with a last dimension of size 1 if it is constant along it, and otherwise as it is."""
    return values[..., :1].copy() if is_uniform(values) else values


def is_uniform(values: Floats) -> bool:
    """Return whether ``values`` is constant along its last dimension. This is free for a broadcast array."""
    return values.strides[-1] == 0 or bool((values == values[..., :1]).all())
