"""Departure and arrival times of a collective's messages on an otherwise idle network."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterator, Sequence

import numpy as np

from simdist._src.clock.communication.algorithms.base import Round
from simdist._src.clock.communication.algorithms.transfers import IntArray, Phase
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.flow_simulator import drain
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.route_cache import AnyRouteSet, RouteCache
from simdist._src.clock.timing.collectives.route_sets import Index, RouteSet, SegmentTimes

#: Relative tolerance below which two times count as simultaneous; it only absorbs rounding errors.
TIME_RTOL = 1e-13


class CollectiveProgress:
    """Each process group's progress through the segments (pipelined slices of rounds) of a collective.

    See :mod:`simdist._src.clock.timing.collectives.segments` for the conditions under which a segment may start.

    Attributes:
        in_flight: maximum number of segments in flight.
        asks: whether senders wait for the acknowledgment of earlier segments.
        end_times: time at which all segments so far have arrived, per group.
        max_spread: largest relative difference between the groups' times in any segment; zero if they stay in sync.
    """

    def __init__(self, groups: int, in_flight: int, *, asks: bool = False) -> None:
        self.in_flight = in_flight
        self.asks = asks
        self.end_times = np.zeros(groups)
        self.max_spread = 0.0
        self._free = np.zeros(groups)
        #: Per in-flight segment, oldest first: when it and all earlier ones have arrived, and are acknowledged.
        self._arrivals: deque[Floats] = deque(maxlen=in_flight)
        self._acknowledgments: deque[Floats] = deque(maxlen=in_flight)

    def next_start(self, *, empty: bool = False) -> Floats:
        """Return when each process group may send its next batch of messages, in seconds into the collective.

        An ``empty`` batch (zero bytes) does not wait for the acknowledgment of earlier ones.
        """
        before = self._arrivals if empty else self._acknowledgments
        return self._free if len(before) < self.in_flight else np.maximum(self._free, before[0])

    def add_segment(self, spans: SegmentTimes) -> None:
        """Advance each process group past one batch of messages, whose times ``spans`` are relative to its start."""
        start = self.next_start(empty=spans.empty)
        self._free = start + spans.departed
        self.end_times = np.maximum(self.end_times, start + spans.arrived)
        acknowledged = start + spans.acknowledged if self.asks and not spans.empty else self.end_times
        self._acknowledgments.append(
            np.maximum(acknowledged, self._acknowledgments[-1]) if self._acknowledgments else acknowledged
        )
        self._arrivals.append(self.end_times)

    def repeat_round(self, parts: Sequence[SegmentTimes], repeat: int) -> None:
        """Advance by ``repeat`` identical rounds; ``parts`` holds the times of each pipelined slice of one round."""
        if self.in_flight == 1:  # rounds are barriers, so all repetitions take the same time
            self._advance(repeat * parts[0].arrived)
            return
        for _ in range(repeat):
            for spans in parts:
                self.add_segment(spans)

    def add_rounds(self, parts: Sequence[SegmentTimes]) -> None:
        """Advance by several rounds; ``parts`` holds the times of each pipelined slice, shape [rounds, groups]."""
        self.update_spread(parts)
        if self.in_flight == 1:
            self._advance(parts[0].arrived.sum(axis=0))
            return
        for step in range(len(parts[0].departed)):
            for spans in parts:
                self.add_segment(
                    SegmentTimes(spans.departed[step], spans.arrived[step], spans.acknowledged[step], spans.empty)
                )

    def _advance(self, seconds: Floats) -> None:
        self.end_times = self.end_times + seconds
        self._free = self.end_times
        self._arrivals.append(self.end_times)
        self._acknowledgments.append(self.end_times)

    def update_spread(self, parts: Sequence[SegmentTimes]) -> None:
        """Account for the differences between the process groups' times in ``parts``."""
        for times in (np.array(spans[:3]) for spans in parts):
            most, least = times.max(axis=-1, initial=0.0), times.min(axis=-1, initial=np.inf)
            spread = np.divide(most - least, most, out=np.zeros_like(most), where=most > 0)
            self.max_spread = max(self.max_spread, float(spread.max(initial=0.0)))

    @property
    def in_sync(self) -> bool:
        """Whether all process groups have had the same message times so far, up to rounding."""
        return self.max_spread <= TIME_RTOL


def run_phases(
    phases: Sequence[Phase],
    book: RouteCache,
    groups: Index,
    course: CollectiveProgress,
    equals: dict[int, list[int]] | None = None,
) -> Iterator[AnyRouteSet]:
    """Simulate a collective algorithm's rounds for process groups that start together on idle, constant links.

    Each phase is a sequence of rounds, and ``groups`` [groups, group size] holds global ranks. While it adds the
    rounds' times to ``course`` in place, this yields their routes, which it takes from the cache ``book``.

    Args:
        equals: by the index of a phase, the first round with the same times as each of its rounds. Missing phases are
            added. For the others, only these first rounds are routed and yielded.
    """
    equals = {} if equals is None else equals
    for number, phase in enumerate(phases):
        if not phase.steps:
            continue
        if phase.turn is not None and not phase.alike:
            sent = phase.turn.sizes > 0 if phase.skips_empty else None
            source, target, _ = phase.moves(0).messages() if sent is None else next(phase.sum_messages())
            lanes = book.get_routes(groups, source, target)
            turns = [phase.turn._replace(sizes=part) for part in _split_sizes(phase.turn.sizes, course.in_flight)]
            course.add_rounds([lanes.time_rotation(turn, phase.steps, sent) for turn in turns])
            yield lanes
            continue
        firsts = equals.get(number) or list(range(1 if phase.alike else phase.steps))
        kinds: dict[Hashable, int] = {}
        times: dict[int, list[SegmentTimes]] = {}
        for step in range(len(firsts)):
            if firsts[step] == step:
                source, target, size = phase.moves(step).messages()
                lanes = book.get_routes(groups, source, target)
                if isinstance(lanes, RouteSet):
                    firsts[step] = kinds.setdefault(lanes.describe_segment(size), step)
                if firsts[step] == step:
                    times[step] = [lanes.time_segment(part) for part in _split_sizes(size, course.in_flight)]
                    course.update_spread(times[step])
                yield lanes
            course.repeat_round(times[firsts[step]], phase.steps if phase.alike else 1)
        equals[number] = firsts


def _split_sizes(size: IntArray, in_flight: int) -> list[IntArray]:
    """Split each message size into ``in_flight`` pipelined parts that differ by at most one byte."""
    return [size // in_flight + (part < size % in_flight) for part in range(in_flight)]


def simulate_round(
    network: Network, groups: Sequence[Sequence[int]], transfers: Round, clock: float = 0.0
) -> SegmentTimes:
    """Return the completion times of one round of messages, for process groups that start together on idle links.

    Each group sends the (source rank, target rank, bytes) ``transfers`` at the simulated time ``clock``, in seconds.
    """
    flows = [(group[source], group[target], size) for group in groups for source, target, size in transfers]
    routes = [network.route(source, target) for source, target, _ in flows]
    arrived = drain(network.sharing, routes, [size for *_, size in flows], clock)
    left = arrived - np.array([route.latency for route in routes])
    acknowledged = arrived + np.array([route.ack_latency for route in routes])
    last = np.stack((left, arrived, acknowledged)).reshape(3, len(groups), -1).max(axis=2, initial=0.0)
    return SegmentTimes(last[0], last[1], last[2], empty=not any(size for *_, size in flows))
