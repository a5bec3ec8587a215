"""Closed-form evaluation of a task graph whose workers fall into a few classes with equal times, such as sites.

It gives bitwise the same times as :mod:`simdist.timing.graph.closed_form`, with one scalar for each class in place of
arrays over the workers.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from simdist.network.array_types import Floats
from simdist.timing.collectives.durations import CollectiveTimer
from simdist.timing.collectives.route_sets import Index
from simdist.timing.collectives.uncontended import TIME_RTOL
from simdist.timing.compute.scheduler import ScalarScheduler
from simdist.timing.graph.closed_form import LinkUse, TaskTimes, is_uncontended
from simdist.timing.graph.tasks import SKIPPED, GraphTask, StepGraph
from simdist.timing.graph.uniform_closed_form import WorkersDifferError, is_uniform

#: With more classes, arrays over all workers are used.
MAX_CLASSES = 8
#: The numbers of evaluated tasks at which to look for contention.
_EARLY_CHECKS = (32, 128, 512)


class _GroupClass(NamedTuple):
    """The links, TCP slow-start delay and duration (in seconds) of process groups equivalent in one collective."""

    members: tuple[int, ...]
    delay: float
    seconds: float
    links: Index


class ClassEvaluator:
    """Calculator of task times on constant links, which evaluates workers with equal ``seconds`` and ``lag`` once.

    Args:
        seconds: duration of each compute or sleep task, and zero for collectives; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
    """

    def __init__(self, graph: StepGraph, timer: CollectiveTimer, seconds: Floats, lag: Floats) -> None:
        self._graph, self._timer, self._seconds, self._lag = graph, timer, seconds, lag
        self._first: list[int] = []
        self._class_of = np.full(len(lag), -1)
        self._axes: dict[str, dict[tuple[int, ...], list[int]]] = {}
        self._collectives: dict[object, tuple[list[_GroupClass], Index | None] | None] = {}
        self._uses: list[LinkUse] = []

    def run(self) -> TaskTimes | None:
        """Return each task's start and end on each worker, or None if collectives contend for a link.

        Raises WorkersDifferError unless the workers form at most ``MAX_CLASSES`` sets with provably equal times.
        """
        self._classify_workers()
        origin: list[float] = self._lag[self._first].tolist()
        schedulers = [ScalarScheduler() for _ in origin]
        begins, ends, free = list[list[float]](), list[list[float]](), dict[str, list[float]]()
        for task, durations in zip(self._graph.tasks, self._seconds[:, self._first].tolist(), strict=True):
            begin = free.get(task.stream, origin)
            begin = list(map(max, begin, *map(ends.__getitem__, task.after))) if task.after else begin.copy()
            end = begin.copy()
            if task.computes:
                for index, scheduler in enumerate(schedulers):
                    begin[index], end[index] = scheduler.add(begin[index], durations[index])
            elif task.collective is None:
                end = [start + duration for start, duration in zip(begin, durations, strict=True)]
            elif not self._time_collective(task, durations, begin, end):
                return None
            # Contention usually starts early, and the remaining tasks cannot undo it.
            if len(ends) in _EARLY_CHECKS and not is_uncontended(self._uses, self._timer.num_links):
                return None
            begins.append(begin)
            ends.append(end)
            free[task.stream] = end
        if not is_uncontended(self._uses, self._timer.num_links):
            return None
        first = np.array([origin, *begins])
        last = np.array([origin, *ends])
        return TaskTimes(self._spread(first[1:]), self._spread(last[1:]), last.max(axis=0)[self._class_of])

    def _spread(self, times: Floats) -> Floats:
        """Expand ``times`` [tasks, sets of equivalent workers] to [tasks, workers]; a read-only view for one set."""
        if len(self._first) == 1:
            return np.broadcast_to(times, self._seconds.shape)
        return times.take(self._class_of, axis=1)

    def _classify_workers(self) -> None:
        if is_uniform(self._lag) and is_uniform(self._seconds):  # avoids a comparison of every task on every worker
            self._class_of[:] = 0
            self._first.append(0)
        while len(left := np.flatnonzero(self._class_of < 0)):
            if len(self._first) == MAX_CLASSES:
                raise WorkersDifferError
            equal = (self._lag == self._lag[left[0]]) & (self._seconds == self._seconds[:, left[:1]]).all(axis=0)
            self._class_of[equal] = len(self._first)
            self._first.append(int(left[0]))

    def _time_collective(self, task: GraphTask, durations: list[float], begin: list[float], end: list[float]) -> bool:
        """Write a collective's times into ``begin`` and ``end``, or return False if it needs an event simulation.

        Each list has one entry per set of equivalent workers. On entry, ``begin`` and ``end`` hold the seconds at which
        they reach the collective, and ``durations`` is ``SKIPPED`` for those that send nothing.
        """
        if durations == [SKIPPED]:  # all workers skip it together, so it does not matter which links it would use
            return True
        key = task.transfer, task.first, task.is_diagnostic
        if key not in self._collectives:
            self._collectives[key] = self._classify_groups(task)
        if (found := self._collectives[key]) is None:
            return False
        (groups, shared_links), uses = found, []
        if shared_links is not None and SKIPPED in durations:
            return False
        for members, *times, links in groups:
            delay, seconds = (0.0, 0.0) if durations[members[0]] == SKIPPED else times
            ready = max(map(begin.__getitem__, members))
            for index in members:
                begin[index], end[index] = ready, ready + delay + seconds
            uses.append((ready + delay, ready + delay + seconds, links))
        if shared_links is not None:
            starts, stops, _ = zip(*uses, strict=True)
            if max(starts) - min(starts) > TIME_RTOL * max(starts):
                return False
            uses = [(min(starts), max(stops), shared_links)]
        self._uses += [use for use in uses if use[1] > use[0]]
        return True

    def _classify_groups(self, task: GraphTask) -> tuple[list[_GroupClass], Index | None] | None:
        """Return (times of each set of equivalent process groups, links) for a collective; None without a closed form.

        The second entry holds the indices of all of the collective's links, or is None if no two groups share a link.
        """
        op, planner = task.collective, self._timer.planner
        assert op is not None
        if (kinds := self._axes.get(op.axis)) is None:
            kinds = self._axes[op.axis] = {}
            for number, classes in enumerate(self._class_of[planner.groups.index[op.axis]].tolist()):
                kinds.setdefault(tuple(sorted(set(classes))), []).append(number)
        if sum(map(len, kinds)) > len(self._first):  # a class has partners that differ from worker to worker
            raise WorkersDifferError
        if task.is_diagnostic:
            return [_GroupClass(members, 0.0, 0.0, np.empty(0, dtype=np.intp)) for members in kinds], None
        if (durations := self._timer.compute_constant_durations(*task.transfer)) is None:
            return None
        delays, groups = planner.task_delays(task), []
        for members, numbers in kinds.items():
            times = {(0.0 if delays is None else float(delays[n]), float(durations.seconds[n])) for n in numbers}
            if len(times) > 1:
                raise WorkersDifferError
            groups.append(_GroupClass(members, *times.pop(), np.concatenate([durations.links[n] for n in numbers])))
        return groups, None if durations.disjoint else durations.all_links
