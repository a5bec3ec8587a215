"""Flow-level simulation of transfers over shared links.

This is a fluid model (the SimGrid simulator's CM02 model without correction factors). A flow occupies all links of its
route at once at its max-min fair rate (:mod:`simdist.network.max_min_fairness`), and its last byte arrives ``latency``
after it is sent. Sizes are in bytes, rates in bit/s and times in seconds.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from simdist.network.array_types import Floats, Links
from simdist.network.max_min_fairness import RELATIVE_TOLERANCE, FlowIncidence, Sharing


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


def compute_window_seconds(windows: Sequence[WindowLimit], sizes: npt.ArrayLike) -> Floats:
    """Return the minimum seconds to send each of ``sizes`` bytes under the matching cap on bytes in flight."""
    pace, ahead = np.array(windows, dtype=np.float64).reshape(-1, 2).T
    seconds: Floats = pace * np.asarray(sizes, dtype=np.float64) - ahead
    return seconds


def drain(sharing: Sharing, routes: Sequence[Route], sizes: Sequence[int], start: float = 0.0) -> Floats:
    """Simulate flows that start together and return the seconds until each one arrives.

    Args:
        sharing: the link capacities.
        routes: route of each flow.
        sizes: size of each flow in bytes. An empty flow incurs only its latency.
        start: absolute start time, used to look up time-varying capacities.

    Raises:
        RunError: if a flow needs a link that is down permanently.
    """
    bits = np.array(sizes, dtype=np.float64) * 8
    latencies = np.array([route.latency for route in routes], dtype=np.float64)
    window_seconds = compute_window_seconds([route.window for route in routes], sizes)
    paths = tuple(route.links for route in routes)
    if not sharing.varies:
        seconds = _transfer_seconds(bits, sharing.rates(paths))
        # Fast path for most collective rounds: if all flows finish together or share no link, their rates never change
        # and no event loop is needed.
        longest = seconds.max(initial=0.0)
        if longest < math.inf and (
            longest <= seconds.min(initial=math.inf) * (1 + RELATIVE_TOLERANCE) or _disjoint(paths)
        ):
            return latencies + np.maximum(seconds, window_seconds)
    return latencies + np.maximum(_drain_by_events(sharing, paths, bits, start), window_seconds)


def _drain_by_events(sharing: Sharing, routes: Sequence[Links], bits: Floats, start: float) -> Floats:
    """Return the seconds until each flow sends its last bit, updating rates at each completion or capacity change."""
    ends = np.zeros(len(routes))
    remaining = bits.copy()
    active = np.array([bool(links) for links in routes], dtype=bool) & (bits > 0)
    crossings = FlowIncidence.from_routes(routes).select_flows(active)
    now, clock = 0.0, start
    while active.any():
        rates = np.where(active, crossings.rates(sharing.capacities_at(clock)), 0.0)
        change = sharing.next_change(clock)
        if change == math.inf:
            for flow in np.flatnonzero(active & (rates == 0)).tolist():
                sharing.refuse_standstill(routes[flow], clock)
        step = _transfer_seconds(remaining, rates)[active].min()
        if now + step < change - start:
            now += step
            clock = max(clock, start + now)
        else:
            step = change - start - now
            now = change - start
            clock = change
        remaining -= rates * step
        finished = active & (remaining <= RELATIVE_TOLERANCE * (bits + rates * now))
        ends[finished] = now
        active &= ~finished
        crossings = crossings.select_flows(active)
    return ends


def _transfer_seconds(bits: Floats, rates: Floats) -> Floats:
    """Return ``bits / rates``, with infinity for stalled flows and zero for empty ones."""
    seconds = np.where(bits > 0, np.inf, 0.0)
    np.divide(bits, rates, out=seconds, where=rates > 0)
    return seconds


def _disjoint(routes: Sequence[Links]) -> bool:
    crossed = [link for links in routes for link in links]
    return len(set(crossed)) == len(crossed)


@dataclass(slots=True)
class _Flow:
    """An active flow that had ``left`` bits remaining at time ``since`` and finishes at ``end`` at its ``rate``.

    ``least`` is the earliest finish time that the transport window allows.
    """

    links: Links
    latency: float
    least: float
    bits: float
    left: float
    since: float
    rate: float = 0.0
    end: float = math.inf


class FlowSimulator:
    """An event-driven simulator for flows that start at different times.

    Add flows with :meth:`start`, get the next event time from :meth:`next_time`, and move to it with :meth:`advance`.

    Args:
        sharing: the link capacities.
        start: absolute time of this simulator's time zero, used to look up time-varying capacities. All other times are
            relative to it.
        watch: called with (time, bit/s in use per link) whenever rates change. If it is called repeatedly for one time,
            the last call is final.
    """

    def __init__(
        self, sharing: Sharing, start: float = 0.0, watch: Callable[[float, Floats], None] | None = None
    ) -> None:
        self._sharing = sharing
        self._start = start
        self._watch = watch
        self._now = 0.0
        self._flows: dict[int, _Flow] = {}
        self._arrivals: list[tuple[float, int, int]] = []
        self._counter = 0
        self._stale = False
        self._next_end = math.inf
        # The next capacity change in relative and absolute time, and the absolute time of the last one. The last one is
        # stored because start + now can round to just below it.
        self._next_change = math.inf
        self._change_due = math.inf
        self._last_change = start

    def start(self, flow_id: int, route: Route, size: int, now: float) -> None:
        """Start a flow of ``size`` bytes at time ``now``. All earlier events must already have been processed."""
        assert now >= self._now, "flows must start in chronological order"
        if now > self._now:
            self._update_rates()  # Apply pending rate changes before the clock moves.
            self._now = now
        assert flow_id not in self._flows
        if size == 0 or not route.links:
            self._schedule_arrival(flow_id, now + route.latency)
            return
        earliest_end = now + route.window.min_send_seconds(size)
        self._flows[flow_id] = _Flow(route.links, route.latency, earliest_end, size * 8.0, size * 8.0, now)
        self._stale = True

    def next_time(self) -> float | None:
        """Return the time of the next flow completion, arrival or capacity change, or None if there are no flows.

        Raises:
            RunError: if a flow needs a link that is down permanently.
        """
        self._update_rates()
        due = self._arrivals[0][0] if self._arrivals else math.inf
        upcoming = min(self._next_end, self._next_change, due)
        return None if upcoming == math.inf else upcoming

    def advance(self, to: float) -> list[int]:
        """Advance to time ``to`` and return the IDs of the flows that arrived, in order of arrival.

        Ties are ordered by when the flows finished sending.
        """
        arrived: list[int] = []
        while (upcoming := self.next_time()) is not None and upcoming <= to:
            self._now = upcoming
            if min(self._next_end, self._next_change) <= upcoming:
                # Also check at capacity changes, so that rounding cannot stall a finished flow for a whole outage.
                self._end_flows()
            if self._next_change <= upcoming:
                self._last_change = self._change_due
            while self._arrivals and self._arrivals[0][0] <= upcoming:
                arrived.append(heapq.heappop(self._arrivals)[2])
        self._now = max(self._now, to)
        return arrived

    def _end_flows(self) -> None:
        now = self._now
        for flow_id, flow in list(self._flows.items()):
            if (flow.end - now) * flow.rate <= RELATIVE_TOLERANCE * (flow.bits + flow.rate * now):
                del self._flows[flow_id]
                self._schedule_arrival(flow_id, max(now, flow.least) + flow.latency)
        self._stale = True

    def _schedule_arrival(self, flow_id: int, arrival: float) -> None:
        self._counter += 1
        heapq.heappush(self._arrivals, (arrival, self._counter, flow_id))

    def _update_rates(self) -> None:
        """Recompute the rates after flows or capacities change. Flows with unchanged rates keep their end times."""
        if not self._stale:
            return
        self._stale = False
        now = self._now
        clock = max(self._start + now, self._last_change)
        flows = list(self._flows.values())
        self._change_due = self._sharing.next_change(clock) if flows else math.inf
        self._next_change = self._change_due - self._start
        rates = self._sharing.rates(tuple(flow.links for flow in flows), clock).tolist()
        for flow, rate in zip(flows, rates, strict=True):
            if rate == 0 and self._change_due == math.inf:
                self._sharing.refuse_standstill(flow.links, clock)
            if rate != flow.rate:
                flow.left = max(0.0, flow.left - flow.rate * (now - flow.since))
                flow.since = now
                flow.rate = rate
                flow.end = now + flow.left / rate if rate else math.inf
        self._next_end = min((flow.end for flow in flows), default=math.inf)
        if self._watch is not None:
            self._watch(now, self._in_use())

    def _in_use(self) -> Floats:
        used = np.zeros(self._sharing.capacities.size)
        for flow in self._flows.values():
            used[list(flow.links)] += flow.rate
        return used
