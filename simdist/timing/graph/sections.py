"""Splitting of a task graph at barriers into sections that can be simulated one after another."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import accumulate, pairwise

import numpy as np

from simdist.network.array_types import Floats
from simdist.timing.collectives.uncontended import TIME_RTOL
from simdist.timing.graph.closed_form import TaskTimes
from simdist.timing.graph.tasks import StepGraph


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


def split_at_barriers(graph: StepGraph) -> Iterator[tuple[slice, StepGraph]]:
    """Yield each section of :func:`find_sections` as a slice of task indices and a subgraph."""
    for part in find_sections(graph):
        section_tasks = tuple(
            replace(task, after=tuple(earlier - part.start for earlier in task.after if earlier >= part.start))
            for task in graph.tasks[part]
        )
        yield part, StepGraph(graph.step, section_tasks)


def simulate_sections(
    parts: tuple[tuple[slice, StepGraph], ...],
    seconds: Floats,
    lag: Floats,
    run: Callable[[StepGraph, Floats, Floats], TaskTimes],
) -> TaskTimes | None:
    """Simulate the sections of a task graph between barriers one after another, and return the task times.

    Returns None unless all workers finish each section but the last together, which guarantees that none of its traffic
    is still in flight when the next one starts.

    Args:
        seconds: duration of each compute or sleep task; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        run: simulates one section, given its graph, task durations and each worker's start time.
    """
    begin, end, finish = np.zeros(seconds.shape), np.zeros(seconds.shape), lag
    for number, (tasks, graph) in enumerate(parts):
        if number and finish.max() - finish.min() > TIME_RTOL * finish.max():
            return None
        times = run(graph, seconds[tasks], finish)
        begin[tasks], end[tasks], finish = times.begin, times.end, times.finish
    return TaskTimes(begin, end, finish)
