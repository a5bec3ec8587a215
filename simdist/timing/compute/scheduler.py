"""One thing at a time: how the computing tasks of a step share their worker's device.

Of tasks that could run, the earliest of the graph does; those that it interrupts go on afterwards. Streams of a real
GPU run side by side and slow each other down: all is done at the same time as here, the earlier task somewhat later.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import partial

import numpy as np

from simdist.network.array_types import Floats
from simdist.timing.collectives.uncontended import TOGETHER
from simdist.timing.event.transport import Carrier


class Agenda:
    """When tasks run on the devices of all workers, asked for in the order of the graph."""

    def __init__(self, workers: int) -> None:
        #: begin and end of what was asked for, and when the last worker is done with it
        self._spans: list[tuple[Floats, Floats, float]] = []
        self._last = np.full(workers, -np.inf)

    def add(self, ready: Floats, seconds: Floats) -> tuple[Floats, Floats]:
        """Return when a task begins and ends that could begin at ``ready`` and takes ``seconds``; shapes [workers]."""
        begin, end = ready, ready + seconds
        if (self._last > ready).any():
            begin, end = self._in_the_gaps(ready, seconds)
        # what has no length is no work, and interrupts nothing
        if seconds.any():
            self._spans.append((begin, end, float(end.max())))
            self._last = np.maximum(self._last, end)
        return begin, end

    def _in_the_gaps(self, ready: Floats, seconds: Floats) -> tuple[Floats, Floats]:
        # within a span its worker is busy from the first instant to the last, whoever interrupts whom
        earliest = float(ready.min())
        spans = [span for span in self._spans if span[2] > earliest]
        begins, ends = np.array([span[0] for span in spans]), np.array([span[1] for span in spans])
        order = np.argsort(begins, axis=0, kind="stable")
        begins, ends = np.take_along_axis(begins, order, 0), np.take_along_axis(ends, order, 0)
        at, left, begin = ready.copy(), seconds.copy(), np.where(seconds > 0, np.nan, ready)
        for busy, free in zip(begins, ends, strict=True):
            room = busy - at
            begin = np.where(np.isnan(begin) & (room > TOGETHER * busy), at, begin)
            gap = np.minimum(np.maximum(room, 0.0), left)
            left = left - gap
            # a task that is done stays where it ended; one that has not begun waits, however short it is
            waits = (left > TOGETHER * (at + gap)) | np.isnan(begin)
            at = np.where(waits, np.maximum(at + gap, free), at + gap)
        return np.where(np.isnan(begin), at, begin), at + left


class Processor:
    """The same for one worker, event by event.

    Args:
        over: called with a task's number and when it began, at its end.
    """

    def __init__(self, carrier: Carrier, over: Callable[[int, float], None]) -> None:
        self._carrier = carrier
        self._over = over
        #: numbers of the tasks that are not done, the earliest first; and the seconds that each still takes
        self._waiting: list[int] = []
        self._left: dict[int, float] = {}
        self._begun: dict[int, float] = {}
        self._since = 0.0
        self._turns = 0

    def add(self, number: int, seconds: float) -> None:
        """Compute a task as soon as nothing earlier is there to compute."""
        now = self._carrier.now
        if not seconds:
            self._carrier.at(now, partial(self._over, number, now))
            return
        self._left[number] = seconds
        if self._waiting and number < (running := self._waiting[0]):
            done = now - self._since
            begun = done > TOGETHER * now
            if (begun or running in self._begun) and self._left[running] - done <= TOGETHER * now:
                self._end(self._turns)  # both at one instant, but for rounding
            elif begun:
                self._begun.setdefault(running, self._since)
                self._left[running] -= done
        heapq.heappush(self._waiting, number)
        if self._waiting[0] == number:
            self._go_on()

    def _go_on(self) -> None:
        self._since = self._carrier.now
        self._turns += 1
        self._carrier.at(self._since + self._left[self._waiting[0]], partial(self._end, self._turns))

    def _end(self, turn: int) -> None:
        if turn != self._turns:  # it was interrupted
            return
        number = heapq.heappop(self._waiting)
        del self._left[number]
        begun = self._begun.pop(number, self._since)
        if self._waiting:
            self._go_on()
        else:
            self._turns += 1
        self._over(number, begun)
