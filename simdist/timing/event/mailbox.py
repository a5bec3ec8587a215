"""Messages from one worker to another: when they leave, when they arrive, and which receive takes which.

A message goes at once, or under a profile whose library waits for it (gloo) when its receiver has asked. Those of one
(sender, receiver, tag) keep their order.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from simdist.communication.descriptors import ReceiveOp, SendOp
from simdist.errors import ProgramError
from simdist.network.network import Network
from simdist.timing.collectives import tcp_slow_start
from simdist.timing.collectives.rendezvous import Rendezvous
from simdist.timing.event.transport import Carrier
from simdist.timing.event.types import Place

#: is told the message that a receive takes, and where it was sent
Taker = Callable[[SendOp, Place], None]


@dataclass(slots=True, eq=False)
class _Message:
    op: SendOp
    place: Place
    delivered: Callable[[], None]
    arrived: bool = False


class Post:
    """Carries messages, and keeps them until they are asked for.

    Args:
        meets: see :class:`Rendezvous`; None: no message waits for its receiver.
        on_wire: is told a sender, and 1 when its message leaves, -1 when it has arrived.
    """

    def __init__(
        self, network: Network, carrier: Carrier, meets: float | None, on_wire: Callable[[int, int], None]
    ) -> None:
        self._network = network
        self._carrier = carrier
        self._on_wire = on_wire
        self._rendezvous = None if meets is None else Rendezvous(network, carrier, self._depart, meets)
        #: when a message from one worker to another arrived last
        self._used: dict[tuple[int, int], float] = {}
        self._lanes: dict[tuple[int, int, str], deque[_Message]] = defaultdict(deque)
        #: per receiver: what is delivered and not yet taken, with its time and sender; and what it asks for
        self._delivered: dict[int, list[tuple[float, int, _Message]]] = defaultdict(list)
        self._receiving: dict[int, list[tuple[ReceiveOp, Taker]]] = defaultdict(list)
        #: receivers for whom something has arrived, or who have asked, since they last took what they could
        self._fresh: set[int] = set()

    def send(self, op: SendOp, place: Place, delivered: Callable[[], None]) -> None:
        """Put a message on its way; raise ProgramError if it goes to a worker that does not exist."""
        if not 0 <= op.to < self._network.workers:
            raise ProgramError(
                f"worker {place.worker} sends a message to worker {op.to}; expected 0 to {self._network.workers - 1}"
            )
        message = _Message(op, place, delivered)
        self._lanes[place.worker, op.to, op.tag].append(message)
        arrived = partial(self._arrive, message)
        if self._rendezvous is None:
            self._depart(place.worker, op.to, op.payload_bytes, arrived)
        else:
            self._rendezvous.offer(place.worker, op, arrived)

    def receive(self, worker: int, op: ReceiveOp, take: Taker) -> None:
        """Ask for a message, which :meth:`hand_out` brings."""
        self._receiving[worker].append((op, take))
        self._fresh.add(worker)
        if self._rendezvous is not None:
            self._rendezvous.ask(worker, op)

    def release(self) -> None:
        """Let messages go that wait for a receiver who will never ask."""
        if self._rendezvous is not None:
            self._rendezvous.release()

    def hand_out(self) -> bool:
        """Let receives take what is there, of one instant the lowest sender's first; return whether any was tried."""
        fresh, self._fresh = sorted(worker for worker in self._fresh if worker in self._receiving), set()
        for receiver in fresh:
            delivered = self._delivered[receiver]
            delivered.sort(key=lambda entry: entry[:2])
            for op, take in self._receiving.pop(receiver):
                match = next((one for one in delivered if op.takes(one[1], one[2].op.tag)), None)
                if match is None:
                    self._receiving[receiver].append((op, take))
                else:
                    delivered.remove(match)
                    take(match[2].op, match[2].place)
        return bool(fresh)

    def _depart(self, source: int, target: int, size: int, arrived: Callable[[], None]) -> None:
        self._on_wire(source, 1)
        rested = self._carrier.now - self._used.get((source, target), -math.inf) > tcp_slow_start.REST
        wait = tcp_slow_start.of_message(self._network, source, target, size) if rested else 0.0
        self._carrier.after(wait, partial(self._carrier.message, source, target, size, arrived))

    def _arrive(self, message: _Message) -> None:
        """Deliver what has arrived with nothing earlier of the same lane still under way."""
        source, target, now = message.place.worker, message.op.to, self._carrier.now
        message.arrived = True
        self._on_wire(source, -1)
        self._used[source, target] = now
        lane = self._lanes[source, target, message.op.tag]
        while lane and lane[0].arrived:
            ready = lane.popleft()
            self._delivered[target].append((now, source, ready))
            self._fresh.add(target)
            ready.delivered()
