"""Flow-level simulation of transfers over shared links.

This is a fluid model (the SimGrid simulator's CM02 model without correction factors). A flow occupies all links of its
route at once at its max-min fair rate (:mod:`simdist._src.clock.network.max_min_fairness`), and its last byte arrives
``latency`` after it is sent. Sizes are in bytes, rates in bit/s and times in seconds.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from simdist._src.clock.network.array_types import Floats, Links
from simdist._src.clock.network.flow_solver import FlowSolver
from simdist._src.clock.network.max_min_fairness import RELATIVE_TOLERANCE, Sharing
from simdist._src.clock.network.round_script import RoundScript


class WindowLimit(NamedTuple):
    """The effect of a cap on unacknowledged bytes: sending S bytes takes at least ``pace * S - ahead`` seconds.

    ``pace`` is the round-trip time divided by the cap, and ``ahead`` is half the round-trip time.
    """

    pace: float = 0.0
    ahead: float = 0.0

    @classmethod
    def from_round_trip(cls, size: float, way: float) -> WindowLimit:
        """Build the limit for at most ``size`` bytes in flight and a round-trip time of ``way`` seconds.

        Delivering S bytes takes S / ``size`` round trips. Half a round trip is subtracted because the route's latency
        already covers the final one-way trip.

        >>> WindowLimit.from_round_trip(1000, 0.1).min_send_seconds(2000)
        0.15000000000000002
        """
        return cls(way / size, way / 2)

    def min_send_seconds(self, sent: float) -> float:
        """Return the minimum seconds needed to send ``sent`` bytes; negative if the window imposes no delay."""
        return self.pace * sent - self.ahead


class Route(NamedTuple):
    """The links and delays on the path between two workers.

    Attributes:
        links: indices into the network's capacities.
        latency: seconds from sending the last byte to its arrival, including software overhead.
        word: seconds for an acknowledgment to return to the sender, equal to the link latency alone.
        window: the effect of the connection's cap on bytes in flight, such as TCP's window.
    """

    links: Links
    latency: float
    word: float = 0.0
    window: WindowLimit = WindowLimit()

    @property
    def ack_latency(self) -> float:
        """The field ``word``, which keeps its released name."""
        return self.word


def compute_window_seconds(windows: Sequence[WindowLimit], sizes: npt.ArrayLike) -> Floats:
    """Return the minimum seconds to send each of ``sizes`` bytes under the matching cap on bytes in flight."""
    pace, ahead = np.fromiter(chain.from_iterable(windows), np.float64).reshape(-1, 2).T
    seconds: Floats = pace * np.asarray(sizes, dtype=np.float64) - ahead
    return seconds


def drain(sharing: Sharing, routes: Sequence[Route], sizes: Sequence[int], start: float = 0.0) -> Floats:
    """Simulate transfers of ``sizes`` bytes over ``routes`` that start together; return the seconds until each arrives.

    ``sharing`` provides the link capacities, which may depend on the absolute ``start`` time in seconds. An empty
    transfer incurs only its latency. Raises RunError if a transfer needs a link that is down permanently.
    """
    bits = np.array(sizes, dtype=np.float64) * 8
    latencies = np.array([route.latency for route in routes], dtype=np.float64)
    window_seconds = compute_window_seconds([route.window for route in routes], sizes)
    paths = tuple([route.links for route in routes])
    # Fast path for most collective rounds: if all flows share no link or finish together, their rates never change.
    if not sharing.varies and ((disjoint := _disjoint(paths)) or len(set(sizes)) == 1):
        seconds = _transfer_seconds(bits, sharing.rates(paths))
        longest = seconds.max(initial=0.0)
        if longest < math.inf and (disjoint or longest <= seconds.min() * (1 + RELATIVE_TOLERANCE)):
            return latencies + np.maximum(seconds, window_seconds)
    return latencies + np.maximum(_drain_by_events(sharing, paths, bits, start), window_seconds)


def _drain_by_events(sharing: Sharing, routes: Sequence[Links], bits: Floats, start: float) -> Floats:
    """Return the seconds until each flow sends its last bit, updating rates at each completion or capacity change.

    Flow i sends ``bits[i]`` over the links ``routes[i]``, from ``start`` seconds on. ``sharing`` has the capacities.
    """
    solver = FlowSolver(sharing, start)
    for flow, (links, size) in enumerate(zip(routes, bits.tolist(), strict=True)):
        if links and size:
            solver.add(flow, links, size)
    finished = solver.run(0.0, math.inf)
    while solver.next_event < math.inf:
        finished += solver.run(solver.next_event, math.inf)
    flows, times = np.frombuffer(finished).reshape(-1, 2).T
    ends = np.zeros(len(routes))
    ends[flows.astype(np.intp)] = times
    return ends


def _transfer_seconds(bits: Floats, rates: Floats) -> Floats:
    """Return ``bits / rates``, with infinity for stalled flows and zero for empty ones."""
    seconds = np.where(bits > 0, np.inf, 0.0)
    np.divide(bits, rates, out=seconds, where=rates > 0)
    return seconds


def _disjoint(routes: Sequence[Links]) -> bool:
    crossed = list(chain.from_iterable(routes))
    return len(set(crossed)) == len(crossed)


class FlowSimulator:
    """An event-driven simulator for network transfers (flows) that start at different times.

    Add flows with :meth:`start`, get the next event time from :meth:`next_time`, and move to it with :meth:`advance`.

    ``sharing`` provides the link capacities, which may vary over time. Times are seconds after the absolute ``start``.
    ``watch`` is called with (time, bit/s in use per link) whenever rates change; the last call for a time is final.
    """

    def __init__(
        self, sharing: Sharing, start: float = 0.0, watch: Callable[[float, Floats], None] | None = None
    ) -> None:
        self._solver = FlowSolver(sharing, start)
        self._watch = watch
        self._now = 0.0
        # By start order: each sending flow's ID, the earliest end that its window allows, and its latency.
        self._sending: dict[float, tuple[int, float, float]] = {}
        self._arrivals: list[tuple[float, int, int]] = []
        self._counter = 0
        self._stale = False

    def start(self, flow_id: int, route: Route, size: int, now: float) -> None:
        """Start a flow of ``size`` bytes at ``now`` seconds. All earlier events must already have been processed."""
        self._prepare_start(now)
        links, latency, _, (pace, ahead) = route
        if size and links:
            self._solver.add(self._counter, links, size * 8.0)
            self._sending[self._counter] = flow_id, now + (pace * size - ahead), latency
            self._stale = True
        else:
            heapq.heappush(self._arrivals, (now + latency, self._counter, flow_id))

    def start_collective(
        self, flow_id: int, script: RoundScript, routes: Sequence[Route], in_flight: int, asks: bool, now: float
    ) -> None:
        """Like :meth:`start`, for rounds of messages (:meth:`FlowSolver.add_collective`) that arrive with the last."""
        self._prepare_start(now)
        self._solver.add_collective(self._counter, script, routes, in_flight, asks)
        self._sending[self._counter] = flow_id, now, 0.0
        self._stale = True

    def _prepare_start(self, now: float) -> None:
        assert now >= self._now, "flows must start in chronological order"
        if now > self._now:
            if self._stale:
                self._solve()  # Start the earlier flows before the clock moves.
            self._now = now
        self._counter += 1

    def skip_ahead(self, limit: float) -> None:
        """Process all events that precede both the next arrival and ``limit`` seconds. No flow may start earlier."""
        if self._stale:
            self._solve()
        while self._watch is None:
            if self._arrivals and self._arrivals[0][0] < limit:
                limit = self._arrivals[0][0]
            if self._solver.next_event >= limit:
                return
            self._now = self._solver.next_event
            self._solve(math.nextafter(limit, 0.0))

    def next_time(self) -> float | None:
        """Return the time in seconds at which a flow next finishes sending or arrives, or a link's capacity changes.

        Returns None if there are no flows. Raises RunError if a flow needs a link that is down permanently.
        """
        if self._stale:
            self._solve()
        upcoming = self._solver.next_event
        if self._arrivals and self._arrivals[0][0] < upcoming:
            return self._arrivals[0][0]
        return None if upcoming == math.inf else upcoming

    def advance(self, to: float) -> list[int]:
        """Advance the clock to ``to`` seconds and return the IDs of the flows that arrived, in order of arrival.

        Ties are ordered by when the flows finished sending.
        """
        if self._stale:
            self._solve()
        solver, arrivals = self._solver, self._arrivals
        while solver.next_event <= to and solver.next_event < math.inf:
            self._now = solver.next_event
            self._solve(self._now)
        if to > self._now:
            self._now = to
        arrived = []
        while arrivals and arrivals[0][0] <= to:
            arrived.append(heapq.heappop(arrivals)[2])
        return arrived

    def _solve(self, until: float = -math.inf) -> None:
        """Start the new flows, update the rates, and schedule the arrivals of flows fully sent by ``until`` seconds."""
        now, self._stale = self._now, False
        if finished := self._solver.run(now, until, stops=True):
            for key, end in sorted(zip(finished[::2], finished[1::2], strict=True)):
                flow_id, earliest_end, latency = self._sending.pop(key)
                self._counter += 1
                arrival = (end if end > earliest_end else earliest_end) + latency
                heapq.heappush(self._arrivals, (arrival, self._counter, flow_id))
        if self._watch is not None:
            self._watch(now, self._solver.measure_usage())
