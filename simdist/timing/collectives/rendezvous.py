"""Messages that wait until their receivers have asked for them, as gloo's do (``Pair::send``, ``Pair::recv``)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from simdist.communication.descriptors import ReceiveOp, SendOp
from simdist.network.network import Network
from simdist.timing.event.transport import Carrier

Send: TypeAlias = "Callable[[int, int, int, Callable[[], None]], None]"


@dataclass(slots=True, eq=False)
class _Offer:
    """A message that its sender is ready to send; ``behind``: what to do when it has arrived."""

    source: int
    op: SendOp
    arrived: Callable[[], None]
    behind: list[Callable[[], None]] = field(default_factory=list)


class Rendezvous:
    """Starts each message when the receiver's word for it has come to the sender.

    A word takes the latency of the way. Both directions between two workers are one connection, and a word stands
    behind the messages that its speaker has begun to send there.

    Args:
        network: the way of words.
        carrier: knows the time.
        send: puts a message on its way: from, to, bytes, and what to do when it has arrived.
        apart: who begins at one instant does so within so many seconds, one after the other, in truth. If a word takes
            less, whoever comes second finds the other's there.
    """

    def __init__(self, network: Network, carrier: Carrier, send: Send, apart: float) -> None:
        self._network = network
        self._carrier = carrier
        self._send = send
        self._apart = apart
        #: per receiver, in order: messages without a word, and words without a message
        self._offers: dict[int, list[_Offer]] = defaultdict(list)
        self._words: dict[int, list[ReceiveOp]] = defaultdict(list)
        #: the message begun last between two workers, until it has arrived
        self._under_way: dict[tuple[int, int], _Offer] = {}

    def offer(self, source: int, op: SendOp, arrived: Callable[[], None]) -> None:
        """Send a message once its receiver has asked for it."""
        offer = _Offer(source, op, arrived)
        word = next((word for word in self._words[op.to] if word.takes(offer.source, offer.op.tag)), None)
        if word is None:
            self._offers[op.to].append(offer)
            return
        self._words[op.to].remove(word)
        if word.source is None:  # who asks anybody first hears who has something, and then answers
            way = self._network.route(source, op.to).word
            self._carrier.at(self._carrier.now + way, partial(self._answer, op.to, offer))
        else:
            self._start(offer)

    def ask(self, receiver: int, op: ReceiveOp) -> None:
        """Tell the sender that its message may come."""
        offer = next((offer for offer in self._offers[receiver] if op.takes(offer.source, offer.op.tag)), None)
        if offer is not None:
            self._offers[receiver].remove(offer)
            self._answer(receiver, offer)
        elif op.source is None or self._near(receiver, op.source):
            self._words[receiver].append(op)
        else:
            self._say(receiver, op.source, partial(self._hear, receiver, op))

    def release(self) -> None:
        """Start all messages that still wait for a word."""
        for receiver in sorted(self._offers):
            for offer in self._offers.pop(receiver):
                self._start(offer)

    def _near(self, speaker: int, hearer: int) -> bool:
        return self._network.route(speaker, hearer).word < self._apart

    def _answer(self, receiver: int, offer: _Offer) -> None:
        if self._near(receiver, offer.source):  # the message is begun before its sender can say anything else
            self._under_way[offer.source, receiver] = offer
        self._say(receiver, offer.source, partial(self._start, offer))

    def _hear(self, receiver: int, op: ReceiveOp) -> None:
        offer = next((offer for offer in self._offers[receiver] if op.takes(offer.source, offer.op.tag)), None)
        if offer is None:
            self._words[receiver].append(op)
        else:
            self._offers[receiver].remove(offer)
            self._start(offer)

    def _say(self, speaker: int, hearer: int, heard: Callable[[], None]) -> None:
        before = self._under_way.get((speaker, hearer))
        if before is None:
            self._carrier.at(self._carrier.now + self._network.route(speaker, hearer).word, heard)
        else:
            before.behind.append(heard)

    def _start(self, offer: _Offer) -> None:
        self._under_way[offer.source, offer.op.to] = offer
        self._send(offer.source, offer.op.to, offer.op.payload_bytes, partial(self._arrive, offer))

    def _arrive(self, offer: _Offer) -> None:
        if self._under_way.get((offer.source, offer.op.to)) is offer:
            del self._under_way[offer.source, offer.op.to]
        offer.arrived()
        for heard in offer.behind:
            heard()
