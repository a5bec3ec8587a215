"""A replay that skips the steady phase of a pipeline, in which every period repeats the previous one.

A long step is submitted in *parts*, each from one receive to the next. A *period* lasts between two times at which the
same worker starts a part. If two periods in a row have the same events and pending messages, shifted by their length,
further periods repeat them for as long as every worker's parts do. These parts are left out, and their time is added.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from simdist._src.clock.communication.descriptors import ReceiveOp, StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.collectives.tcp_slow_start import IDLE_RESTART_SECONDS
from simdist._src.clock.timing.event.reduced_clock import ReducedClock
from simdist._src.clock.timing.event.types import Event, OpPosition
from simdist._src.engines.event.step_replay import StepListener, StepReplay

#: A step with fewer receives is submitted whole.
MIN_PARTS = 8
#: Difference up to which two times are equal, relative to the current time.
_TOLERANCE = 1e-12

#: The times of some events or messages, by what happens.
_Times: TypeAlias = "dict[Hashable, list[float]]"


class Skip(NamedTuple):
    """A period that occurs ``repeats`` more times than it was simulated.

    Attributes:
        events: the indices of its events.
        waves: the number of waves that each simulated worker issues in it.
    """

    events: range
    seconds: float
    waves: Mapping[int, int]
    repeats: int


class _Mark(NamedTuple):
    """The state at the start of a period.

    Attributes:
        events: the number of events so far.
        parts: the number of its step's parts that each worker has submitted.
        oldest: the time since which the oldest message on the network has been there.
    """

    time: float
    events: int
    parts: list[int]
    usage: NDArray[np.float64]
    messages: _Times
    oldest: float


@dataclass
class _Step:
    parts: list[StepOps]
    submitted: int = 0


def split_at_receives(waves: StepOps) -> list[StepOps]:
    """Split a step before each receive, which the built-in overlap policies start after all earlier operations."""
    distinct = {id(wave): wave for wave in waves}
    receives = {key for key, wave in distinct.items() if isinstance(wave[0], ReceiveOp)}
    # A policy treats gathers at the end of its input as the start of a pass.
    gathers = {key for key, wave in distinct.items() if getattr(wave[0], "purpose", "") == "param_gather"}
    cuts = [n for n, key in enumerate(map(id, waves)) if key in receives and n and id(waves[n - 1]) not in gathers]
    if len(cuts) < MIN_PARTS:
        return [waves]
    return [waves[start:stop] for start, stop in pairwise([0, *cuts, len(waves)])]


class PeriodicReplay(StepReplay):
    """A :class:`StepReplay` of a finished log on a :class:`ReducedClock`.

    Args:
        events: the list to which ``listener`` appends every event.
        splits: whether steps may be submitted in parts; see :func:`split_at_receives`.
        skips: the list to which the periods that are left out are appended.
    """

    def __init__(
        self,
        clock: ReducedClock,
        listener: StepListener,
        log: EventLog,
        events: Sequence[Event],
        splits: bool,
        skips: list[Skip],
    ) -> None:
        super().__init__(clock, listener, log)
        self._skips = skips
        self._clock = clock
        self._events = events
        self._splits = splits
        self._can_skip = splits and clock.is_stationary and not clock.has_rendezvous
        self._awake = list(clock.members)
        self._current = {worker: _Step([]) for worker in clock.members}
        self._marks: list[_Mark] = []
        #: The number of events that failed comparisons have looked at.
        self._compared = 0

    def turn(self) -> bool:
        if self._can_skip and self._awake and self._awake[0] == 0 and self._current[0].submitted:
            self._marks.append(self._mark())
            self._skip_periods()
        return super().turn()

    def _resume(self, worker: int) -> bool:
        step = self._current[worker]
        if step.submitted == len(step.parts):
            self._marks.clear()
            return super()._resume(worker)
        step.submitted += 1
        super()._submit(worker, step.parts[step.submitted - 1])
        return False

    def _submit(self, worker: int, waves: StepOps) -> None:
        self._current[worker] = _Step(split_at_receives(waves) if self._splits else [waves])
        self._resume(worker)

    def _mark(self) -> _Mark:
        now = oldest = self._clock.now
        messages: _Times = defaultdict(list)
        for sender, op, issued, departure in self._clock.list_pending_messages():
            # When a delivered message arrived no longer matters.
            messages[sender, id(op), issued is None, departure is None].append(now if issued is None else issued)
            if departure is not None:
                messages[sender, id(op)].append(departure)
                oldest = min(oldest, departure)
        parts = [step.submitted for step in self._current.values()]
        return _Mark(now, len(self._events), parts, self._clock.measure_usage(), messages, oldest)

    def _skip_periods(self) -> None:
        """Leave out as many periods as possible, if the latest two of any length are equal."""
        marks = self._marks
        for length in range(1, (len(marks) + 1) // 2):
            first = marks[-1 - 2 * length]
            second = marks[-1 - length]
            third = marks[-1]
            if not self._have_equal_states(first, second, third):
                continue
            advances = [after - before for before, after in zip(second.parts, third.parts, strict=True)]
            count = min(map(_count_repeats, self._current.values(), advances, strict=False))
            if count and self._have_equal_events(first, second, third):
                self._skip(second, third, advances, count)
            return

    def _have_equal_states(self, first: _Mark, second: _Mark, third: _Mark) -> bool:
        seconds = third.time - second.time
        tolerance = _TOLERANCE * third.time
        if abs(second.time - first.time - seconds) > tolerance or third.oldest < first.time:
            return False
        # A connection that these periods do not use must be idle, however many of them are simulated.
        if self._clock.has_slow_start and 2 * seconds <= IDLE_RESTART_SECONDS:
            return False
        if not all(0 < c - b == b - a for a, b, c in zip(first.parts, second.parts, third.parts, strict=True)):
            return False
        return all(
            _are_shifted(a.messages, b.messages, seconds, tolerance) for a, b in pairwise((first, second, third))
        )

    def _have_equal_events(self, first: _Mark, second: _Mark, third: _Mark) -> bool:
        if self._compared > len(self._events):  # comparing must not cost more than simulating
            return False
        self._compared += third.events - first.events
        earlier = _tabulate(self._events[first.events : second.events])
        later = _tabulate(self._events[second.events : third.events])
        return _are_shifted(earlier, later, third.time - second.time, _TOLERANCE * third.time)

    def _skip(self, start: _Mark, end: _Mark, advances: list[int], count: int) -> None:
        waves = {}
        for (worker, step), advance in zip(self._current.items(), advances, strict=True):
            waves[worker] = sum(map(len, step.parts[step.submitted - advance : step.submitted]))
            step.submitted += count * advance
        seconds = end.time - start.time
        self._clock.skip(count * seconds, count * (end.usage - start.usage))
        self._skips.append(Skip(range(start.events, end.events), seconds, waves, count))
        self._marks.clear()


def _count_repeats(step: _Step, length: int) -> int:
    """Return how often a worker's next parts repeat its last ``length`` ones, which must repeat those before them."""
    at = step.submitted
    period = step.parts[at - length : at]
    if step.parts[at - 2 * length : at - length] != period:
        return 0
    count = 0
    while step.parts[at + count * length : at + (count + 1) * length] == period:
        count += 1
    return count


def _tabulate(events: Iterable[Event]) -> _Times:
    times: _Times = defaultdict(list)
    for event in events:
        departure = event.start if event.departure is None else event.departure
        times[event.members, event.op] += event.start, departure, event.end
    return times


def _are_shifted(earlier: _Times, later: _Times, seconds: float, tolerance: float) -> bool:
    if earlier.keys() != later.keys() or any(len(times) != len(later[key]) for key, times in earlier.items()):
        return False
    return all(
        abs(b - a - seconds) <= tolerance for key in earlier for a, b in zip(earlier[key], later[key], strict=True)
    )


def restore_skipped(
    events: Sequence[Event], skips: Sequence[Skip], selects: Callable[[Event], bool]
) -> Iterator[tuple[int, Event]]:
    """Yield the selected events of the full simulation, each with the index of the simulated event that it repeats."""
    seconds = 0.0
    waves: dict[int, int] = defaultdict(int)

    def select(start: int, stop: int) -> list[int]:
        return [index for index in range(start, stop) if selects(events[index])]

    def shift(indices: Iterable[int]) -> Iterator[tuple[int, Event]]:
        for index in indices:
            yield index, _shift_event(events[index], seconds, waves) if seconds else events[index]

    done = 0
    for skip in skips:
        yield from shift(select(done, skip.events.stop))
        done = skip.events.stop
        period = select(skip.events.start, done)
        before = seconds
        for copy in range(1, skip.repeats + 1):
            seconds = before + copy * skip.seconds
            for worker, count in skip.waves.items():
                waves[worker] += count
            yield from shift(period)
    yield from shift(select(done, len(events)))


def _shift_event(event: Event, seconds: float, waves: Mapping[int, int]) -> Event:
    """Return a later copy of an event, with the fields that the ledger and a plan's phases read."""
    places = tuple([OpPosition(worker, wave + waves[worker], item) for worker, wave, item in event.places])
    start = event.start + seconds
    return Event(event.op, event.kind, places, start, event.end + seconds, plan=event.plan, step=event.step)
