"""Simulation of point-to-point messages: departure, arrival and matching with receives.

A message departs immediately, unless the simulated library (gloo) makes it wait for the matching receive. Messages with
the same (sender, receiver, tag) are delivered in order. Queued ones also depart in order, each when the last byte of
the previous one has left; a library that waits for receives sends them one at a time anyway.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import NamedTuple

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import ReceiveOp, SendOp
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives import tcp_slow_start
from simdist._src.clock.timing.collectives.rendezvous import Rendezvous
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.event.types import OpPosition

#: Callback that gets the send matched by a receive, and the send's position in its program.
ReceiveCallback = Callable[[SendOp, OpPosition], None]


class PendingMessage(NamedTuple):
    """A message that has not been received.

    Attributes:
        issued, departure: when it was sent and when it began to leave; None once it has been delivered. ``departure``
            is also None while it is queued.
    """

    sender: int
    op: SendOp
    issued: float | None
    departure: float | None


@dataclass(slots=True, eq=False)
class _Message:
    op: SendOp
    place: OpPosition
    delivered: Callable[[float | None], None]
    issued: float
    arrived: bool = False
    departure: float | None = None


class _Delivery(NamedTuple):
    """A delivered message. Receives take the least one that matches."""

    time: float
    sender: int
    number: int
    message: _Message


@dataclass(slots=True, eq=False)
class _Receive:
    op: ReceiveOp
    take: ReceiveCallback
    give_up: Callable[[], None]
    expired: bool = False


class Mailbox:
    """Point-to-point message service that buffers delivered messages until a receive matches them.

    Args:
        meets: None if sends start at once. Otherwise they wait for the matching receive, and this is the assumed skew
            in seconds between workers' start times (see :class:`Rendezvous`).
        on_wire: callback invoked with the sender and 1 when a message departs, or -1 when it arrives.
    """

    def __init__(
        self, network: Network, carrier: SimulatedTransport, meets: float | None, on_wire: Callable[[int, int], None]
    ) -> None:
        self._network = network
        self._carrier = carrier
        self._on_wire = on_wire
        self._rendezvous = None if meets is None else Rendezvous(network, carrier, self._depart, meets)
        #: Time of the latest arrival, by (sender, receiver).
        self._last_arrival: dict[tuple[int, int], float] = {}
        self._channels: dict[tuple[int, int, str], deque[_Message]] = defaultdict(deque)
        #: The queued messages that have not left yet, by (sender, receiver, tag). The first one is being sent.
        self._queues: dict[tuple[int, int, str], deque[_Message]] = defaultdict(deque)
        #: Per receiver: the unmatched messages by sender and tag, and pending receives.
        self._delivered: dict[int, dict[tuple[int, str], deque[_Delivery]]] = defaultdict(dict)
        self._deliveries = 0
        self._receiving: dict[int, list[_Receive]] = defaultdict(list)
        #: Receivers with a new message or a new receive since the last matching pass.
        self._to_match: set[int] = set()

    def send(self, op: SendOp, place: OpPosition, delivered: Callable[[float | None], None]) -> None:
        """Send a message; raise ProgramError if the target worker does not exist.

        ``delivered`` gets the time at which a queued message began to leave, or None for any other message.
        """
        if not 0 <= op.to < self._network.workers:
            raise ProgramError(
                f"worker {place.worker} sends a message to worker {op.to}; expected 0 to {self._network.workers - 1}"
            )
        message = _Message(op, place, delivered, self._carrier.now)
        self._channels[place.worker, op.to, op.tag].append(message)
        arrived = partial(self._arrive, message)
        if self._rendezvous is not None:
            self._rendezvous.post_send(place.worker, op, arrived)
        elif op.queued:
            (queue := self._queues[place.worker, op.to, op.tag]).append(message)
            if len(queue) == 1:
                self._stream(queue, self._find_delay(place.worker, op.to, op.payload_bytes))
        else:
            self._depart(place.worker, op.to, op.payload_bytes, arrived)

    def receive(self, worker: int, op: ReceiveOp, take: ReceiveCallback, give_up: Callable[[], None]) -> None:
        """Post a receive, which :meth:`match_receives` later matches with a message or, once timed out, gives up."""
        self._receiving[worker].append(receive := _Receive(op, take, give_up))
        if op.timeout is not None:
            self._carrier.call_after(op.timeout, partial(self._expire, worker, receive))
        self._to_match.add(worker)
        if self._rendezvous is not None:
            self._rendezvous.post_receive(worker, op)

    def release(self) -> None:
        """Start all sends that still wait for a matching receive, once no more receives will be posted."""
        if self._rendezvous is not None:
            self._rendezvous.release()

    def match_receives(self) -> bool:
        """Match pending receives with delivered messages; return False if there was nothing new to check.

        Messages delivered at the same time are matched in order of sender index.
        """
        receivers, self._to_match = sorted(worker for worker in self._to_match if worker in self._receiving), set()
        for receiver in receivers:
            for receive in self._receiving.pop(receiver):
                if (message := self._take_message(receiver, receive.op)) is not None:
                    receive.take(message.op, message.place)
                elif receive.expired:
                    receive.give_up()
                else:
                    self._receiving[receiver].append(receive)
        return bool(receivers)

    def _take_message(self, receiver: int, op: ReceiveOp) -> _Message | None:
        """Remove and return the first delivered message that matches a receive."""
        delivered = self._delivered[receiver]
        matching = [(queue[0], key) for key, queue in delivered.items() if op.matches(*key)]
        if not matching:
            return None
        first, key = min(matching)
        delivered[key].popleft()
        if not delivered[key]:
            del delivered[key]
        return first.message

    def list_pending(self) -> Iterator[PendingMessage]:
        """Yield the messages that have been sent but not received, if sends start at once."""
        for channel in self._channels.values():
            for message in channel:
                departure = message.departure if message.op.queued else message.issued
                yield PendingMessage(message.place.worker, message.op, message.issued, departure)
        for delivered in self._delivered.values():
            for delivery in chain.from_iterable(delivered.values()):
                yield PendingMessage(delivery.sender, delivery.message.op, None, None)

    def _expire(self, worker: int, receive: _Receive) -> None:
        receive.expired = True
        self._to_match.add(worker)

    def _find_delay(self, source: int, target: int, size: int) -> float:
        """Return the seconds that TCP slow start adds to a message, which is zero unless the connection was idle."""
        idle = self._carrier.now - self._last_arrival.get((source, target), -math.inf)
        was_idle = idle > tcp_slow_start.IDLE_RESTART_SECONDS
        return tcp_slow_start.compute_message_delay(self._network, source, target, size) if was_idle else 0.0

    def _depart(self, source: int, target: int, size: int, arrived: Callable[[], None]) -> None:
        self._on_wire(source, 1)
        send = partial(self._carrier.send_message, source, target, size, arrived)
        self._carrier.call_after(self._find_delay(source, target, size), send)

    def _stream(self, queue: deque[_Message], delay: float = 0.0) -> None:
        """Send the first message of a queue, and then the following ones."""
        message = queue[0]
        source, op, message.departure = message.place.worker, message.op, self._carrier.now

        def send_next() -> None:
            queue.popleft()
            if queue:
                self._stream(queue)

        self._on_wire(source, 1)
        arrived = partial(self._arrive, message)
        send = partial(self._carrier.stream_message, source, op.to, op.payload_bytes, send_next, arrived)
        self._carrier.call_after(delay, send)

    def _arrive(self, message: _Message) -> None:
        """Mark a message as arrived, and deliver arrived messages with its sender, receiver and tag in send order."""
        source, target, now = message.place.worker, message.op.to, self._carrier.now
        message.arrived = True
        self._on_wire(source, -1)
        self._last_arrival[source, target] = now
        channel = self._channels[source, target, message.op.tag]
        while channel and channel[0].arrived:
            ready = channel.popleft()
            self._deliveries += 1
            delivery = _Delivery(now, source, self._deliveries, ready)
            self._delivered[target].setdefault((source, ready.op.tag), deque()).append(delivery)
            self._to_match.add(target)
            ready.delivered(ready.departure)
