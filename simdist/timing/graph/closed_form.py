"""Closed-form (max-plus) evaluation of a task graph's times, without event simulation.

The evaluation assumes that collectives do not contend with each other, and checks this afterward. If no two collectives
use a link at the same time, the computed times are exact, by induction over the start times. Otherwise there is no
result, and the graph needs an event simulation of each transfer (:mod:`simdist.timing.graph.flow_replay`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import pairwise
from operator import itemgetter
from typing import TypeAlias

import numpy as np

from simdist.network.array_types import Floats
from simdist.timing.collectives.durations import CollectiveTimer, GroupDurations
from simdist.timing.collectives.route_sets import Index
from simdist.timing.collectives.uncontended import TIME_RTOL
from simdist.timing.compute.scheduler import VectorizedScheduler
from simdist.timing.event.types import MeshGroups
from simdist.timing.graph.tasks import SKIPPED, GraphTask, StepGraph

#: The start and end of a collective in seconds, and the indices of the links that it uses.
LinkUse: TypeAlias = "tuple[float, float, Index]"
#: With more concurrent collectives, contention is checked link by link instead of pair by pair.
_MAX_COMPARED = 8


@dataclass(frozen=True)
class TaskTimes:
    """Start and end time of each task on each worker, in seconds from the start of the step.

    Attributes:
        begin, end: start and end times; shape [tasks, workers]. A collective starts when its last rank reaches it.
        finish: time at which each worker has finished all of its tasks; shape [workers].
    """

    begin: Floats
    end: Floats
    finish: Floats


class ClosedFormEvaluator:
    """Calculator of the start and end times in a task graph, valid if no two collectives contend for a link.

    Args:
        seconds: duration of each compute or sleep task, and zero for collectives; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        clock: absolute simulated time at the start of the step.
    """

    def __init__(
        self, graph: StepGraph, groups: MeshGroups, times: CollectiveTimer, seconds: Floats, lag: Floats, clock: float
    ) -> None:
        self._graph = graph
        self._groups = groups
        self._times = times
        self._seconds = seconds
        self._lag = lag
        self._clock = clock
        #: (start, end, links) of each collective: one entry per group, or one entry for all groups together.
        self._uses: list[LinkUse] = []

    def run(self) -> TaskTimes | None:
        """Return the task times, or None if collectives contend for a link, which needs an event simulation."""
        tasks = self._graph.tasks
        shape = (len(tasks), len(self._lag))
        begin = np.empty(shape)
        end = np.empty(shape)
        free: dict[str, Floats] = {}
        scheduler = VectorizedScheduler(len(self._lag))
        finish = self._lag.copy()
        for number, task in enumerate(tasks):
            ready = free.get(task.stream, self._lag)
            for earlier in task.after:
                ready = np.maximum(ready, end[earlier])
            if task.computes:
                begin[number], end[number] = scheduler.add(ready, self._seconds[number])
            elif task.collective is None:
                begin[number] = ready
                end[number] = ready + self._seconds[number]
            elif not self._time_collective(task, self._seconds[number], ready, begin[number], end[number]):
                return None
            free[task.stream] = end[number]
            np.maximum(finish, end[number], out=finish)
        return TaskTimes(begin, end, finish) if is_uncontended(self._uses, self._times.num_links) else None

    def _time_collective(self, task: GraphTask, seconds: Floats, ready: Floats, begin: Floats, end: Floats) -> bool:
        """Write a collective's times into ``begin`` and ``end``, or return False if it needs an event simulation.

        Worker i reaches the collective at ``ready[i]`` seconds, and sends nothing if ``seconds[i]`` is ``SKIPPED``.
        """
        op = task.collective
        assert op is not None
        groups = self._groups.index[op.axis]
        starts = ready[groups].max(axis=1)
        begin[groups] = starts[:, None]
        if task.is_diagnostic:
            end[groups] = starts[:, None]
            return True
        delays = self._times.planner.task_delays(task)
        skips = seconds[groups[:, 0]] == SKIPPED
        if delays is not None:  # TCP slow start delays the transfer
            starts = starts + np.where(skips, 0.0, delays)
        durations = self._times.compute_durations(*task.transfer, starts, self._clock)
        if durations is None:
            return False
        if skips.any():
            if not durations.disjoint:
                return False
            durations = replace(durations, seconds=np.where(skips, 0.0, durations.seconds))
        together = starts.max() - starts.min() <= TIME_RTOL * starts.max()
        if not (durations.disjoint or together):
            return False
        end[groups] = (starts + durations.seconds)[:, None]
        self._record_link_use(durations, starts)
        return True

    def _record_link_use(self, durations: GroupDurations, starts: Floats) -> None:
        ends = starts + durations.seconds
        in_sync = bool((starts == starts[0]).all() and (ends == ends[0]).all())
        if durations.disjoint and not in_sync:
            uses = zip(starts.tolist(), ends.tolist(), durations.links, strict=True)
            self._uses += [use for use in uses if use[1] > use[0]]
        elif ends.max() > starts.min():
            self._uses.append((float(starts.min()), float(ends.max()), durations.all_links))


def is_uncontended(uses: Iterable[LinkUse], num_links: int) -> bool:
    """Return whether no two collectives use a link at the same time, given each one's (start, end, link indices)."""
    ordered = sorted(uses, key=itemgetter(0, 1))
    if all(earlier[1] <= later[0] for earlier, later in pairwise(ordered)):
        return True
    # A step has few distinct sets of links, so each pair of sets is compared only once.
    running: list[LinkUse] = []
    disjoint: set[tuple[int, int]] = set()
    for start, end, links in ordered:
        running = [use for use in running if use[1] - start > TIME_RTOL * start]
        if len(running) > _MAX_COMPARED:
            return _is_uncontended_by_link(ordered, num_links)
        for _, _, other in running:
            if (id(links), id(other)) not in disjoint:
                if np.bincount(other, minlength=num_links)[links].any():
                    return False
                disjoint.add((id(links), id(other)))
        running.append((start, end, links))
    return True


def _is_uncontended_by_link(ordered: list[LinkUse], num_links: int) -> bool:
    last = np.zeros(num_links)
    for start, end, links in ordered:
        if (last[links] - start > TIME_RTOL * start).any():
            return False
        last[links] = end
    return True


def are_replicas_independent(graph: StepGraph, timer: CollectiveTimer, replica_size: int) -> bool:
    """Return whether no collective spans replicas and no two replicas use the same link, given constant links."""
    if graph.is_unequal:
        return False
    keys = dict.fromkeys((*task.transfer, task.is_diagnostic) for task in graph.tasks if task.collective is not None)
    replicas = {axis: timer.planner.groups.index[axis] // replica_size for axis, *_ in keys}
    if any((groups != groups[:, :1]).any() for groups in replicas.values()):
        return False
    owner = np.full(timer.num_links, -1)
    for axis, name, size, root, is_diagnostic in keys:
        if is_diagnostic:
            continue
        if (durations := timer.compute_constant_durations(axis, name, size, root)) is None:
            return False
        for replica, links in zip(replicas[axis][:, 0], durations.links, strict=True):
            if ((owner[links] >= 0) & (owner[links] != replica)).any():
                return False
            owner[links] = replica
    return True
