"""Preemptive priority scheduling of a step's compute tasks on each worker's device.

A device runs one task at a time. Among the ready tasks, the one with the lowest index in the task graph runs, and
preempted tasks resume afterward. Streams on a real GPU instead run concurrently and slow each other down: all work
finishes at the same time as in this model, but the earlier task finishes somewhat later.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import itemgetter

import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.collectives.uncontended import TIME_RTOL
from simdist._src.clock.timing.event.transport import SimulatedTransport

_MAX_SCALAR_WORKERS = 8


class VectorizedScheduler:
    """Preemptive scheduler of compute tasks, vectorized over workers; tasks added earlier have priority."""

    def __init__(self, workers: int) -> None:
        #: The start and end of each scheduled task on each worker; shape [2, capacity, workers].
        self._spans = np.empty((2, 16, workers))
        #: The latest end on any worker, up to each scheduled task.
        self._latest: list[float] = []
        self._last = np.full(workers, -np.inf)

    def add(self, ready: Floats, seconds: Floats) -> tuple[Floats, Floats]:
        """Schedule ``seconds`` of work, no earlier than time ``ready``; return (start, end) seconds, all [workers]."""
        begin, end = ready, ready + seconds
        if (self._last > ready).any():
            begin, end = self._fill_gaps(ready, seconds)
        # A zero-length task never delays another task.
        if seconds.any():
            if (count := len(self._latest)) == self._spans.shape[1]:
                self._spans = np.concatenate([self._spans, np.empty_like(self._spans)], axis=1)
            self._spans[0, count], self._spans[1, count] = begin, end
            self._last = np.maximum(self._last, end)
            self._latest.append(float(self._last.max()))
        return begin, end

    def _fill_gaps(self, ready: Floats, seconds: Floats) -> tuple[Floats, Floats]:
        # A worker is busy throughout each span, even if the span's own task was preempted.
        spans = self._spans[:, bisect_right(self._latest, float(ready.min())) : len(self._latest)]
        begins, ends = spans[:, (spans[1] > ready).any(axis=1)]
        if len(begins) > 1:
            order = np.argsort(begins, axis=0, kind="stable")
            begins, ends = np.take_along_axis(begins, order, 0), np.take_along_axis(ends, order, 0)
        at, remaining, begin = ready.copy(), seconds.copy(), np.where(seconds > 0, np.nan, ready)
        for busy, free in zip(begins, ends, strict=True):
            idle = busy - at
            begin = np.where(np.isnan(begin) & (idle > TIME_RTOL * busy), at, begin)
            gap = np.minimum(np.maximum(idle, 0.0), remaining)
            remaining = remaining - gap
            # A finished task keeps its end time; a task that has not started must wait, however short it is.
            waits = (remaining > TIME_RTOL * (at + gap)) | np.isnan(begin)
            at = np.where(waits, np.maximum(at + gap, free), at + gap)
            if not (waits.any() or remaining.any()):
                break
        return np.where(np.isnan(begin), at, begin), at + remaining


class ScalarScheduler:
    """Preemptive scheduler of one worker's compute tasks, bitwise equal in results to :class:`VectorizedScheduler`."""

    def __init__(self) -> None:
        #: The (start, end) of each scheduled task, ordered by start, and the latest end up to each of them.
        self._spans: list[tuple[float, float]] = []
        self._latest: list[float] = []
        #: An interval without idle time. Many tasks that are ready together would otherwise each scan all of it.
        self._solid = (0.0, 0.0)

    def add(self, ready: float, seconds: float) -> tuple[float, float]:
        """Schedule ``seconds`` of work to start no earlier than time ``ready``; return its (start, end) in seconds."""
        if not seconds:
            return ready, ready
        spans, latest = self._spans, self._latest
        if not latest or latest[-1] <= ready:
            spans.append((ready, ready + seconds))
            latest.append(ready + seconds)
            return spans[-1]
        begin, end = self._fill_gaps(ready, seconds)
        index = bisect_right(spans, begin, key=itemgetter(0))
        spans.insert(index, (begin, end))
        latest.insert(index, latest[index - 1] if index else end)
        overtaken = bisect_right(latest, end, index)
        latest[index:overtaken] = [end] * (overtaken - index)
        return begin, end

    def _fill_gaps(self, ready: float, seconds: float) -> tuple[float, float]:
        busy_since = ready
        if self._solid[0] <= ready < self._solid[1]:
            busy_since, ready = self._solid
        is_solid = True
        at, remaining, begin = ready, seconds, None
        for index in range(bisect_right(self._latest, ready), len(self._spans)):
            busy, free = self._spans[index]
            if free <= ready:
                continue
            idle = busy - at
            is_solid = is_solid and idle <= 0
            if is_solid:
                at = max(at, free)
                self._solid = (busy_since, at)
                continue
            if begin is None and idle > TIME_RTOL * busy:
                begin = at
            gap = min(max(idle, 0.0), remaining)
            remaining -= gap
            waits = remaining > TIME_RTOL * (at + gap) or begin is None
            at = max(at + gap, free) if waits else at + gap
            if not (waits or remaining):
                break
        return at if begin is None else begin, at + remaining


class _ScalarSchedulers:
    """One :class:`ScalarScheduler` per worker, with the interface of :class:`VectorizedScheduler`."""

    def __init__(self, workers: int) -> None:
        self._schedulers = [ScalarScheduler() for _ in range(workers)]

    def add(self, ready: Floats, seconds: Floats) -> tuple[Floats, Floats]:
        begin, end = zip(
            *map(ScalarScheduler.add, self._schedulers, ready.tolist(), seconds.tolist(), strict=True), strict=True
        )
        return np.array(begin), np.array(end)


def build_scheduler(workers: int) -> VectorizedScheduler | _ScalarSchedulers:
    """Return the faster of the two equivalent schedulers for so many workers."""
    return VectorizedScheduler(workers) if workers > _MAX_SCALAR_WORKERS else _ScalarSchedulers(workers)


class DeviceScheduler:
    """Event-driven preemptive scheduler of one worker's compute tasks; a lower task index has priority.

    It gives the same times as :class:`VectorizedScheduler`, and calls ``over(task index, start time)`` as a task ends.
    """

    def __init__(self, carrier: SimulatedTransport, over: Callable[[int, float], None]) -> None:
        self._carrier = carrier
        self._on_end = over
        #: Heap of unfinished task indices; ``_left`` holds their remaining seconds.
        self._waiting: list[int] = []
        self._left: dict[int, float] = {}
        self._begun: dict[int, float] = {}
        self._since = 0.0
        self._generation = 0

    def add(self, number: int, seconds: float) -> None:
        """Queue ``seconds`` of work as task ``number``, which runs whenever no task with a lower number is pending."""
        now = self._carrier.now
        if not seconds:
            self._carrier.call_at(now, partial(self._on_end, number, now))
            return
        self._left[number] = seconds
        if self._waiting and number < (running := self._waiting[0]):
            done = now - self._since
            begun = done > TIME_RTOL * now
            if (begun or running in self._begun) and self._left[running] - done <= TIME_RTOL * now:
                self._end(self._generation)  # the running task ends at this instant, up to rounding
            elif begun:
                self._begun.setdefault(running, self._since)
                self._left[running] -= done
        heapq.heappush(self._waiting, number)
        if self._waiting[0] == number:
            self._run_next()

    def _run_next(self) -> None:
        self._since = self._carrier.now
        self._generation += 1
        self._carrier.call_at(self._since + self._left[self._waiting[0]], partial(self._end, self._generation))

    def _end(self, turn: int) -> None:
        if turn != self._generation:  # stale timer of a preempted task
            return
        number = heapq.heappop(self._waiting)
        del self._left[number]
        begun = self._begun.pop(number, self._since)
        if self._waiting:
            self._run_next()
        else:
            self._generation += 1
        self._on_end(number, begun)
