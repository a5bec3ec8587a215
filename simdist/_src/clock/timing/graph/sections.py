"""Splitting of a task graph at barriers into sections that can be simulated one after another."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import accumulate, groupby, pairwise
from typing import TypeAlias
from weakref import WeakKeyDictionary

import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.collectives.uncontended import TIME_RTOL
from simdist._src.clock.timing.graph.closed_form import TaskTimes
from simdist._src.clock.timing.graph.tasks import StepGraph

Sections: TypeAlias = "tuple[tuple[slice, StepGraph], ...]"

#: Networks that differ only in their rates share their graphs.
_sections: WeakKeyDictionary[StepGraph, dict[bool, Sections]] = WeakKeyDictionary()


def find_sections(graph: StepGraph) -> list[slice]:
    """Return the task indices of each section between the barriers of a task graph.

    On each worker, every task of a section depends on all tasks of the earlier sections.
    """
    ancestors: list[int] = []  # bit mask of each task's transitive dependencies
    for waits_for in graph.dependencies:
        mask = 0
        for earlier in waits_for:
            mask |= ancestors[earlier] | 1 << earlier
        ancestors.append(mask)
    # Task i depends on all tasks with an index under below[i]. Cut at n if below[i] >= n for all i >= n.
    below = [(~mask & (mask + 1)).bit_length() - 1 for mask in ancestors]
    least = list(accumulate(reversed(below), min))[::-1]
    cuts = [number for number, bound in enumerate(least) if bound >= number]
    return [slice(start, stop) for start, stop in pairwise([*cuts, len(graph.tasks)])]


def split_at_barriers(graph: StepGraph, merges: bool = False) -> Sections:
    """Split a graph wherever all later tasks depend on all earlier ones; return (task slice, subgraph) pairs.

    ``merges`` joins consecutive sections that each have at most one collective, and thus no contention.
    """
    known = _sections.setdefault(graph, {})
    if merges not in known:
        parts = _merge_serial_sections(graph) if merges else find_sections(graph)
        known[merges] = tuple((part, _extract_section(graph, part)) for part in parts)
    return known[merges]


def _merge_serial_sections(graph: StepGraph) -> Iterator[slice]:
    def is_serial(part: slice) -> bool:
        return part.stop - part.start == 1 or sum(task.collective is not None for task in graph.tasks[part]) <= 1

    for serial, group in groupby(find_sections(graph), is_serial):
        parts = list(group)
        yield from [slice(parts[0].start, parts[-1].stop)] if serial else parts


def _extract_section(graph: StepGraph, part: slice) -> StepGraph:
    start = part.start
    tasks = [task.reschedule([n - start for n in task.after if n >= start]) for task in graph.tasks[part]]
    return StepGraph(graph.step, tuple(tasks))


def simulate_sections(
    parts: Sections,
    seconds: Floats,
    lag: Floats,
    run: Callable[[StepGraph, Floats, Floats], TaskTimes],
) -> TaskTimes | None:
    """Simulate the sections of a task graph between barriers one after another, and return the task times.

    Returns None unless there are several sections, and all workers finish each but the last together. That guarantees
    that none of a section's traffic is still in flight when the next one starts.

    Args:
        seconds: duration of each compute or sleep task; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        run: simulates one section, given its graph, task durations and each worker's start time.
    """
    if len(parts) < 2:
        return None
    begins = []
    ends = []
    finish = lag
    work = 0.0
    for number, (tasks, graph) in enumerate(parts):
        if number and finish.max() - finish.min() > TIME_RTOL * finish.max():
            return None
        times = run(graph, seconds[tasks], finish)
        begins.append(times.begin)
        ends.append(times.end)
        finish = times.finish
        work += times.work
    return TaskTimes(_join_rows(begins, seconds.shape), _join_rows(ends, seconds.shape), finish, work)


def _join_rows(parts: list[Floats], shape: tuple[int, ...]) -> Floats:
    """Concatenate arrays of shape [tasks, workers], without expanding those that are broadcast over the workers."""
    if any(part.strides[-1] for part in parts):
        return np.concatenate(parts)
    return np.broadcast_to(np.concatenate([part[:, :1] for part in parts]), shape)
