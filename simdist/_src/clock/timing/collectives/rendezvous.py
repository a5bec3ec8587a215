"""Gloo's rendezvous protocol (``Pair::send``, ``Pair::recv``): a send waits for the matching receive."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from simdist._src.clock.communication.descriptors import ReceiveOp, SendOp
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.event.transport import SimulatedTransport

SendFn: TypeAlias = "Callable[[int, int, int, Callable[[], None]], None]"


@dataclass(slots=True, eq=False)
class _PostedSend:
    """A message that is ready to be sent; ``behind`` holds the "ready to receive" notifications queued behind it."""

    source: int
    op: SendOp
    arrived: Callable[[], None]
    behind: list[Callable[[], None]] = field(default_factory=list)


class Rendezvous:
    """Protocol state that starts each message when the receiver's ready notification reaches the sender.

    A notification takes the latency of the route. Both directions between two workers share one connection, so a
    notification queues behind the messages that its worker has already started to send on that connection.

    Args:
        network: provides the latency of notifications.
        carrier: provides the current time and timers.
        send: callback that starts a message, given source, target, bytes and an arrival callback.
        apart: real-world skew, in seconds, between workers that start at the same simulated time. A notification with a
            lower latency is treated as already delivered when the second worker starts.
    """

    def __init__(self, network: Network, carrier: SimulatedTransport, send: SendFn, apart: float) -> None:
        self._network = network
        self._carrier = carrier
        self._send = send
        self._skew = apart
        #: Per receiver, in order: sends without a matching notification, and notifications without a matching send.
        self._sends: dict[int, list[_PostedSend]] = defaultdict(list)
        self._notifications: dict[int, list[ReceiveOp]] = defaultdict(list)
        #: The most recently started message between two workers, until it arrives.
        self._in_flight: dict[tuple[int, int], _PostedSend] = {}

    def post_send(self, source: int, op: SendOp, arrived: Callable[[], None]) -> None:
        """Post a send, which starts once the receiver has posted a matching receive."""
        posted = _PostedSend(source, op, arrived)
        notification = next((notice for notice in self._notifications[op.to] if notice.matches(source, op.tag)), None)
        if notification is None:
            self._sends[op.to].append(posted)
            return
        self._notifications[op.to].remove(notification)
        if notification.source is None:  # a wildcard receiver must first be notified of the sender, and then replies
            latency = self._network.route(source, op.to).ack_latency
            self._carrier.call_at(self._carrier.now + latency, partial(self._accept, op.to, posted))
        else:
            self._start(posted)

    def post_receive(self, receiver: int, op: ReceiveOp) -> None:
        """Post a receive and notify the sender."""
        posted = next((posted for posted in self._sends[receiver] if op.matches(posted.source, posted.op.tag)), None)
        if posted is not None:
            self._sends[receiver].remove(posted)
            self._accept(receiver, posted)
        elif op.source is None or self._is_within_skew(receiver, op.source):
            self._notifications[receiver].append(op)
        else:
            self._notify(receiver, op.source, partial(self._on_notification, receiver, op))

    def release(self) -> None:
        """Start all sends that still wait for their receiver to post a matching receive."""
        for receiver in sorted(self._sends):
            for posted in self._sends.pop(receiver):
                self._start(posted)

    def _is_within_skew(self, sender: int, recipient: int) -> bool:
        return self._network.route(sender, recipient).ack_latency < self._skew

    def _accept(self, receiver: int, posted: _PostedSend) -> None:
        if self._is_within_skew(receiver, posted.source):
            # The message starts before its sender can send any notification.
            self._in_flight[posted.source, receiver] = posted
        self._notify(receiver, posted.source, partial(self._start, posted))

    def _on_notification(self, receiver: int, op: ReceiveOp) -> None:
        posted = next((posted for posted in self._sends[receiver] if op.matches(posted.source, posted.op.tag)), None)
        if posted is None:
            self._notifications[receiver].append(op)
        else:
            self._sends[receiver].remove(posted)
            self._start(posted)

    def _notify(self, sender: int, recipient: int, on_delivery: Callable[[], None]) -> None:
        blocking = self._in_flight.get((sender, recipient))
        if blocking is None:
            self._carrier.call_at(self._carrier.now + self._network.route(sender, recipient).ack_latency, on_delivery)
        else:
            blocking.behind.append(on_delivery)

    def _start(self, posted: _PostedSend) -> None:
        self._in_flight[posted.source, posted.op.to] = posted
        self._send(posted.source, posted.op.to, posted.op.payload_bytes, partial(self._arrive, posted))

    def _arrive(self, posted: _PostedSend) -> None:
        if self._in_flight.get((posted.source, posted.op.to)) is posted:
            del self._in_flight[posted.source, posted.op.to]
        posted.arrived()
        for on_delivery in posted.behind:
            on_delivery()
