"""Reuse of the simulated times of a step's sections.

Methods share their forward passes, a schedule repeats its local steps, and neither depends on the rate of the links
between sites. A section is therefore identified by its tasks and by the capacities of the links that it uses. Its start
time must be equal too, because shifting its times would round them differently than a trained run does.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.collectives.durations import CollectiveTimer
from simdist._src.clock.timing.graph.closed_form import TaskTimes
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.clock.timing.graph.uniform_closed_form import merge_columns

#: The most start times that a cache holds.
_MAX_ELEMENTS = 2**22


class _Outline(NamedTuple):
    """What the times of a graph depend on, without the names of its tensors and streams."""

    tasks: tuple[Hashable, ...]
    transfers: tuple[tuple[str, str, int, int], ...]


_outlines: WeakKeyDictionary[StepGraph, _Outline] = WeakKeyDictionary()


class SectionCache:
    """The times of task graphs on constant networks with the same mesh, routes and latencies."""

    def __init__(self) -> None:
        self._times: dict[Hashable, TaskTimes] = {}
        self._elements = 0

    def simulate(
        self,
        graph: StepGraph,
        seconds: Floats,
        lag: Floats,
        timer: CollectiveTimer,
        run: Callable[[StepGraph, Floats, Floats], TaskTimes],
    ) -> TaskTimes:
        """Return ``run(graph, seconds, lag)``, from an equal section if one has been simulated.

        Args:
            seconds: duration of each compute or sleep task; shape [tasks, workers].
            lag: time at which each worker starts the section; shape [workers].
        """
        outline = _outline_graph(graph)
        conditions = tuple(timer.describe_conditions(*transfer) for transfer in outline.transfers)
        key = outline.tasks, conditions, merge_columns(seconds).tobytes(), merge_columns(lag).tobytes()
        times = self._times.get(key)
        if times is None:
            simulated = run(graph, seconds, lag)
            times = replace(simulated, begin=merge_columns(simulated.begin), end=merge_columns(simulated.end))
            self._store(key, times)
        begin = np.broadcast_to(times.begin, seconds.shape)
        end = np.broadcast_to(times.end, seconds.shape)
        return TaskTimes(begin, end, times.finish, times.work)

    def _store(self, key: Hashable, times: TaskTimes) -> None:
        if self._elements > _MAX_ELEMENTS:
            self._times.clear()
            self._elements = 0
        self._times[key] = times
        self._elements += times.begin.size + times.finish.size


def _outline_graph(graph: StepGraph) -> _Outline:
    if graph not in _outlines:
        tasks = []
        transfers = {}
        for task, earlier in zip(graph.tasks, graph.dependencies, strict=True):
            transfer = None if task.collective is None else task.transfer
            if transfer and not task.is_diagnostic:
                transfers[transfer] = True
            tasks.append((earlier, transfer, task.computes, task.is_diagnostic, task.first))
        _outlines[graph] = _Outline(tuple(tasks), tuple(transfers))
    return _outlines[graph]
