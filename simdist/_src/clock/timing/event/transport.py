"""Event source of the event-driven clock: timers, and messages simulated as flows over links."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import Protocol

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.flow_simulator import FlowSimulator, Route
from simdist._src.clock.network.max_min_fairness import Sharing
from simdist._src.clock.timing.collectives.segments import SegmentPipeline


class NetworkView(Protocol):
    """The part of a network's interface that :class:`SimulatedTransport` needs."""

    @property
    def sharing(self) -> Sharing:
        """The model that assigns fair rates to flows on the links."""

    def route(self, source: int, target: int) -> Route:
        """Return the route (links and latency in seconds) between two endpoints."""


class SimulatedTransport:
    """Simulated transport that sends messages and collectives over a network and runs timer callbacks.

    Args:
        network: routes and links between the workers.
        start: absolute simulated time that corresponds to ``now == 0``; matters if link capacities vary.
        watch: callback invoked with (time, bit/s in use on each link) whenever the link usage changes.
        sharing: replaces the network's links, for collectives whose routes stand for classes of connections.

    Attributes:
        now: the current time. The caller advances it, but never past :meth:`next_time`.
    """

    def __init__(
        self,
        network: NetworkView,
        start: float = 0.0,
        watch: Callable[[float, Floats], None] | None = None,
        sharing: Sharing | None = None,
    ) -> None:
        self.now = 0.0
        self._network = network
        self._flows = FlowSimulator(sharing or network.sharing, start, watch)
        self._arrivals: dict[int, Callable[[], None]] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        #: Sends the collective that has the network to itself, and has no flows yet.
        self._deferred: Callable[[], None] | None = None

    def call_at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` for ``time``, in simulated seconds; ties run in the order they were scheduled."""
        self._count += 1
        heapq.heappush(self._timers, (time, self._count, action))

    def call_after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` after a delay, or call it immediately if the delay is zero."""
        if seconds:
            self.call_at(self.now + seconds, action)
        else:
            action()

    def next_time(self) -> float | None:
        """Return the time of the next timer or transfer event in simulated seconds, or None if none is pending."""
        flow, timers = self._flows.next_time(), self._timers
        return timers[0][0] if timers and (flow is None or timers[0][0] <= flow) else flow

    def skip_to_next_event(self, limit: float = math.inf) -> bool:
        """Advance ``now`` to the next timer or arrival, and return whether there is one before ``limit`` seconds."""
        self._flows.skip_ahead(min(self._timers[0][0], limit) if self._timers else limit)
        upcoming = self.next_time()
        if upcoming is None or limit <= upcoming < math.inf:
            return False
        self.now = upcoming
        return True

    def is_due(self) -> bool:
        """Return whether an event is due at the current time."""
        due = self.next_time()
        return due is not None and due <= self.now

    def run_due_events(self) -> None:
        """Run the due timers and then the due arrivals; their callbacks may make further events due."""
        while self._timers and self._timers[0][0] <= self.now:
            heapq.heappop(self._timers)[2]()
        for flow in () if self._deferred else self._flows.advance(self.now):
            self._arrivals.pop(flow)()

    def send_message(self, source: int, target: int, size: int, arrived: Callable[[], None]) -> None:
        """Start sending ``size`` bytes from worker ``source`` to ``target``, and call ``arrived`` on delivery."""
        self._start(self._network.route(source, target), size, arrived)

    def stream_message(
        self, source: int, target: int, size: int, departed: Callable[[], None], arrived: Callable[[], None]
    ) -> None:
        """Send ``size`` bytes; call ``departed`` when the last has left ``source``, and ``arrived`` on delivery."""
        route = self._network.route(source, target)

        def on_departure() -> None:
            self.call_at(self.now + route.latency, arrived)
            departed()

        self._start(Route(route.links, 0.0, route.ack_latency, route.window), size, on_departure)

    def send_collective(self, segments: SegmentPipeline | None, over: Callable[[], None]) -> None:
        """Send a collective's messages, if it has any, and call ``over`` when all have arrived."""
        if segments is None or not segments.routes:
            over()
        else:
            self._flows.start_collective(self._register(over), *segments, self.now)

    def defer_collective(
        self, send: Callable[[Callable[[], None]], None], seconds: Callable[[], float], over: Callable[[], None]
    ) -> None:
        """Start a collective, but simulate its individual messages only if other traffic overlaps with it.

        Without other traffic, ``over`` is called after ``seconds()``, the duration on an idle network. Otherwise
        ``send(over)`` sends the messages, backdated to the collective's start, and calls ``over`` at its end.
        """
        if self._arrivals or self._deferred:
            send(over)
            return

        def send_backdated() -> None:
            # By rounding, the flows may end just before the present, to which the workers have already advanced.
            present, self.now = self.now, start
            send(lambda: self.call_at(present, over) if self.now < present else over())

        start, self._deferred = self.now, send_backdated

        def end() -> None:
            if self._deferred is send_backdated:
                self._deferred = None
                over()

        self.call_at(self.now + seconds(), end)

    def _catch_up(self, send: Callable[[], None]) -> None:
        """Call ``send`` to start a deferred collective at the time flow simulation paused; run it up to now."""
        now, timers = self.now, self._timers
        self._timers, self._deferred = [], None
        send()
        while self.skip_to_next_event(now):
            self.run_due_events()
        for timer in self._timers:
            heapq.heappush(timers, timer)
        self.now, self._timers = now, timers

    def _start(self, route: Route, size: int, arrived: Callable[[], None]) -> None:
        self._flows.start(self._register(arrived), route, size, self.now)

    def _register(self, arrived: Callable[[], None]) -> int:
        """Return the ID of a new transfer, after starting the deferred collective that it may compete with."""
        if self._deferred:
            self._catch_up(self._deferred)
        self._count += 1
        self._arrivals[self._count] = arrived
        return self._count


class InstantTransport(SimulatedTransport):
    """Transport that delivers everything instantly, for computing values that do not depend on timing."""

    def send_message(self, source: int, target: int, size: int, arrived: Callable[[], None]) -> None:
        self.call_at(self.now, arrived)

    def stream_message(
        self, source: int, target: int, size: int, departed: Callable[[], None], arrived: Callable[[], None]
    ) -> None:
        self.call_at(self.now, arrived)
        self.call_at(self.now, departed)

    def send_collective(self, segments: SegmentPipeline | None, over: Callable[[], None]) -> None:
        self.call_at(self.now, over)
