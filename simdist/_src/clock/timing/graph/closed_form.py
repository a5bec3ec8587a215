"""Closed-form (max-plus) evaluation of a task graph's times, without event simulation.

The evaluation assumes that collectives do not contend with each other, and checks this afterward. If no two collectives
use a link at the same time, the computed times are exact, by induction over the start times. Otherwise there is no
result, and the graph needs an event simulation of each transfer (:mod:`simdist._src.clock.timing.graph.flow_replay`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from operator import itemgetter
from typing import TypeAlias

import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bottleneck_links import Mask
from simdist._src.clock.timing.collectives.durations import CollectiveTimer, GroupDurations
from simdist._src.clock.timing.collectives.route_sets import Index
from simdist._src.clock.timing.collectives.uncontended import TIME_RTOL
from simdist._src.clock.timing.compute.scheduler import build_scheduler
from simdist._src.clock.timing.graph.symmetry import color_workers
from simdist._src.clock.timing.graph.tasks import SKIPPED, GraphTask, StepGraph
from simdist._src.clock.timing.graph.worker_classes import GroupClasses, WorkerClasses, classify_workers

#: The start and end of a collective in seconds, and the indices of the links that it uses.
LinkUse: TypeAlias = "tuple[float, float, Index]"
#: With more concurrent collectives, contention is checked link by link instead of pair by pair.
_MAX_COMPARED = 8
#: The numbers of evaluated tasks at which to look for contention.
_EARLY_CHECKS = (32, 128, 512)
#: So many workers in closed form cost as much as one in an event simulation, by whether the link rates are constant.
_WORKERS_PER_TASK = {True: 128, False: 8}


@dataclass(frozen=True)
class TaskTimes:
    """Start and end time of each task on each worker, in seconds from the start of the step.

    Attributes:
        begin, end: start and end times; shape [tasks, workers]. A collective starts when its last rank reaches it.
        finish: time at which each worker has finished all of its tasks; shape [workers].
        work: what computing these times costs, in tasks of single workers in an event simulation.
    """

    begin: Floats
    end: Floats
    finish: Floats
    work: float = 0.0

    def spread(self, classes: Index) -> TaskTimes:
        """Return the times of all workers, of which worker i has column ``classes[i]`` here. They may be read-only."""
        shape = len(self.begin), len(classes)
        begin, end = (
            times.take(classes, axis=1) if len(self.finish) > 1 else np.broadcast_to(times, shape)
            for times in (self.begin, self.end)
        )
        return TaskTimes(begin, end, self.finish[classes], self.work)


class ClosedFormEvaluator:
    """Calculator of the start and end times in a task graph, valid if no two collectives contend for a link.

    Args:
        seconds: duration of each compute or sleep task, and zero for collectives; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        clock: absolute simulated time at the start of the step.
    """

    def __init__(self, graph: StepGraph, timer: CollectiveTimer, seconds: Floats, lag: Floats, clock: float) -> None:
        self._graph = graph
        self._timer = timer
        self._seconds = seconds
        self._lag = lag
        self._clock = clock
        #: (start, end, links) of each collective: one entry per class of groups, or one for all groups together.
        self._uses: list[LinkUse] = []
        self._links: dict[GroupDurations, list[Index]] = {}

    def run(self) -> TaskTimes | None:
        """Return the task times, or None if collectives contend for a link, which needs an event simulation."""
        classes = self._classify_workers()
        seconds = self._seconds[:, classes.first]
        lag = self._lag[classes.first]
        has_skips = (seconds == SKIPPED).any(axis=1).tolist()
        begins: list[Floats] = []
        ends: list[Floats] = []
        free: dict[str, Floats] = {}
        scheduler = build_scheduler(len(lag))
        for number, task in enumerate(self._graph.tasks):
            ready = free.get(task.stream, lag)
            for earlier in task.after:
                if ends[earlier] is not ready:
                    ready = np.maximum(ready, ends[earlier])
            span: tuple[Floats, Floats] | None
            if task.computes:
                span = scheduler.add(ready, seconds[number])
            elif task.collective is None:
                span = ready, ready + seconds[number]
            else:
                skips = seconds[number] == SKIPPED if has_skips[number] else None
                span = self._time_collective(task, classes.axes[task.collective.axis], ready, skips)
            # Contention usually starts early, and the remaining tasks cannot undo it.
            if span is None or (number in _EARLY_CHECKS and not is_uncontended(self._uses, self._timer.num_links)):
                return None
            begins.append(span[0])
            ends.append(span[1])
            free[task.stream] = span[1]
        if not is_uncontended(self._uses, self._timer.num_links):
            return None
        end = np.array([lag, *ends])
        work = len(ends) * (1 + len(lag) / _WORKERS_PER_TASK[self._timer.planner.has_constant_links])
        return TaskTimes(np.array([lag, *begins])[1:], end[1:], end.max(axis=0), work).spread(classes.of_workers)

    def _classify_workers(self) -> WorkerClasses:
        """Return the workers with equal tasks, whose process groups have equal partners and durations."""
        planner = self._timer.planner
        distinct = {
            (task.transfer, task.first, task.is_diagnostic): task for task in self._graph.tasks if task.collective
        }
        times: dict[str, list[Floats]] = {}
        for task in distinct.values():
            own = times.setdefault(task.transfer[0], [])
            if planner.has_constant_links and not task.is_diagnostic:
                durations = self._timer.compute_constant_durations(*task.transfer)
                parts = planner.task_delays(task), None if durations is None else durations.seconds
                own += [part for part in parts if part is not None]
        groups = {}
        for axis, own in times.items():
            zeros = np.zeros(len(planner.groups.by_axis[axis]))
            groups[axis] = color_workers(np.array([zeros, *own]), zeros)
        if planner.has_constant_links:
            return classify_workers(planner.mesh, color_workers(self._seconds, self._lag), groups)
        return classify_workers(planner.mesh, np.arange(len(self._lag), dtype=np.uint64), groups)

    def _time_collective(
        self, task: GraphTask, groups: GroupClasses, ready: Floats, skips: Mask | None
    ) -> tuple[Floats, Floats] | None:
        """Return a collective's start and end for each class of workers, or None if it needs an event simulation.

        Class i reaches the collective at ``ready[i]`` seconds, and sends nothing if ``skips[i]`` is true.
        """
        starts = ready if len(ready) == 1 else ready[groups.members].max(axis=1)
        begin = starts[groups.of_workers]
        if task.is_diagnostic or (skips is not None and skips.all()):
            return begin, begin
        sends = True if skips is None else ~skips[groups.members[:, 0]]
        if (delays := self._timer.planner.task_delays(task)) is not None:  # TCP slow start delays the transfer
            starts = starts + sends * delays[groups.first]
        durations = self._timer.compute_durations(*task.transfer, starts, self._clock)
        if durations is None or not (durations.disjoint or skips is None):
            return None
        seconds = durations.seconds[groups.first]
        ends = starts + (seconds if skips is None else sends * seconds)
        if not self._record_link_use(durations, groups, starts.tolist(), ends.tolist()):
            return None
        return begin, ends[groups.of_workers]

    def _record_link_use(
        self, durations: GroupDurations, groups: GroupClasses, starts: list[float], ends: list[float]
    ) -> bool:
        """Record when each class of groups uses its links. Return False if they share some, but start apart."""
        first = min(starts)
        last = max(ends)
        if durations.disjoint and (max(starts) > first or min(ends) < last):
            if durations not in self._links:
                self._links[durations] = [
                    np.concatenate([durations.links[n] for n in members]) for members in groups.groups
                ]
            self._uses += [use for use in zip(starts, ends, self._links[durations], strict=True) if use[1] > use[0]]
        elif max(starts) - first > TIME_RTOL * max(starts):
            return False
        elif last > first:
            self._uses.append((first, last, durations.all_links))
        return True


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
