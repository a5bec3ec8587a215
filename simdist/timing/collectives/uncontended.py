"""The course of a collective that nothing disturbs: when its segments leave and arrive, group by group."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import TypeAlias

import numpy as np

from simdist.communication.algorithms.base import Round, Rounds
from simdist.communication.algorithms.transfers import Column, Phase
from simdist.network.array_types import Floats
from simdist.network.flow_simulator import drain
from simdist.network.network import Network
from simdist.timing.collectives.route_cache import Laid, LaneBook
from simdist.timing.collectives.route_sets import Index, Spans
from simdist.timing.collectives.segments import cut

#: the workers of each group, in member order
Members: TypeAlias = "tuple[tuple[int, ...], ...]"

#: Relative difference below which two workers or groups count as simultaneous: rounding, not physics.
TOGETHER = 1e-13


class Course:
    """Segments of a collective one after the other; see :mod:`simdist.timing.collectives.segments` for when each may start.

    Attributes:
        in_flight: how many segments may be under way.
        asks: whether senders must be told that a segment has arrived.
        over: when everything so far has arrived, per group.
        apart_by: by how much the groups differ at most in a segment, relative to its time: zero if they stay together.
    """

    def __init__(self, groups: int, in_flight: int, *, asks: bool = False) -> None:
        self.in_flight = in_flight
        self.asks = asks
        self.over = np.zeros(groups)
        self.apart_by = 0.0
        self._free = np.zeros(groups)
        #: per segment under way, oldest first: when it and all before it have arrived, and when senders know
        self._arrivals: deque[Floats] = deque(maxlen=in_flight)
        self._told: deque[Floats] = deque(maxlen=in_flight)

    def start(self, *, empty: bool = False) -> Floats:
        """Return when the next segment starts, per group; an empty one waits for arrivals only."""
        before = self._arrivals if empty else self._told
        return self._free if len(before) < self.in_flight else np.maximum(self._free, before[0])

    def add(self, spans: Spans) -> None:
        """Run one more segment."""
        start = self.start(empty=spans.empty)
        self._free = start + spans.left
        self.over = np.maximum(self.over, start + spans.arrived)
        told = start + spans.told if self.asks and not spans.empty else self.over
        self._told.append(np.maximum(told, self._told[-1]) if self._told else told)
        self._arrivals.append(self.over)

    def run(self, parts: Sequence[Spans], repeat: int) -> None:
        """Run a round, given as its segments, several times in a row."""
        self._compare(parts)
        if self.in_flight == 1:  # barriers: every repetition takes equally long
            self._pass_by(repeat * parts[0].arrived)
            return
        for _ in range(repeat):
            for spans in parts:
                self.add(spans)

    def run_through(self, parts: Sequence[Spans]) -> None:
        """Run many rounds, whose segments have spans of shape [rounds, groups]."""
        self._compare(parts)
        if self.in_flight == 1:
            self._pass_by(parts[0].arrived.sum(axis=0))
            return
        for step in range(len(parts[0].left)):
            for spans in parts:
                self.add(Spans(spans.left[step], spans.arrived[step], spans.told[step], spans.empty))

    def _pass_by(self, seconds: Floats) -> None:
        self.over = self.over + seconds
        self._free = self.over
        self._arrivals.append(self.over)
        self._told.append(self.over)

    def _compare(self, parts: Sequence[Spans]) -> None:
        for times in (times for spans in parts for times in spans[:3]):
            most, least = times.max(axis=-1, initial=0.0), times.min(axis=-1, initial=np.inf)
            between = np.divide(most - least, most, out=np.zeros_like(most), where=most > 0)
            self.apart_by = max(self.apart_by, float(between.max(initial=0.0)))

    @property
    def together(self) -> bool:
        """Whether groups that began together have been together in every segment."""
        return self.apart_by <= TOGETHER


def run_phases(phases: Sequence[Phase], book: LaneBook, groups: Index, course: Course) -> Iterator[Laid]:
    """Run phases of a plan on groups that begin together on idle links, none of which vary.

    Args:
        groups: the workers of each; shape [groups, members].

    Yields:
        the lanes of each round, or run of rounds, as it is run.
    """
    for phase in phases:
        if not phase.steps:
            continue
        if phase.turn is not None and not phase.alike:
            source, target, size = phase.moves(0).messages()
            lanes = book.lanes(groups, source, target)
            turns = [phase.turn._replace(sizes=part) for part in _parts(phase.turn.sizes, course.in_flight)]
            course.run_through([lanes.turned(turn, phase.steps) for turn in turns])
            yield lanes
            continue
        for step in range(1 if phase.alike else phase.steps):
            source, target, size = phase.moves(step).messages()
            lanes = book.lanes(groups, source, target)
            parts = [lanes.spans(part) for part in _parts(size, course.in_flight)]
            course.run(parts, phase.steps if phase.alike else 1)
            yield lanes


def _parts(size: Column, in_flight: int) -> list[Column]:
    """Cut messages into segments as :func:`simdist.timing.collectives.segments.cut` does."""
    return [size // in_flight + (part < size % in_flight) for part in range(in_flight)]


def drained(network: Network, groups: Sequence[Sequence[int]], transfers: Round, clock: float = 0.0) -> Spans:
    """Return when the messages of groups that start together, on idle links, have left and arrived."""
    flows = [(group[source], group[target], size) for group in groups for source, target, size in transfers]
    routes = [network.route(source, target) for source, target, _ in flows]
    arrived = drain(network.sharing, routes, [size for *_, size in flows], clock)
    left = arrived - np.array([route.latency for route in routes])
    told = arrived + np.array([route.word for route in routes])
    last = np.stack((left, arrived, told)).reshape(3, len(groups), -1).max(axis=2, initial=0.0)
    return Spans(last[0], last[1], last[2], empty=not any(size for *_, size in flows))


def seconds_alone(network: Network, group: Sequence[int], rounds: Rounds, course: Course) -> float:
    """Return how long one group takes when nothing else is under way, on a course that has just begun."""
    for transfers, repeat in rounds:
        course.run([drained(network, [group], part) for part in cut(transfers, course.in_flight)], repeat)
    return float(course.over[0])
