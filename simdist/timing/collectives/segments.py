"""The messages of one collective of one group, in the order in which they may start.

Plans speak of rounds. Where a library keeps several segments of a round under way (gloo two, NCCL more), each round is
cut into that many, and a segment may start when the one before has left and the one ``in_flight`` before has arrived:
latency is then hidden behind the other segments. Where the sender must be told so (``asks``), that takes the way back,
too. With one in flight, rounds are barriers. Streams are one segment, which has arrived a given time after it has left.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from simdist.communication.algorithms.base import Round, Rounds
from simdist.network.flow_simulator import Route


def cut(transfers: Round, in_flight: int) -> tuple[Round, ...]:
    """Cut a round into segments whose sizes differ by at most one byte per message.

    >>> cut(((0, 1, 5), (1, 0, 4)), 2)
    (((0, 1, 3), (1, 0, 2)), ((0, 1, 2), (1, 0, 2)))
    """
    if in_flight == 1:
        return (transfers,)
    return tuple(
        tuple((source, target, size // in_flight + (part < size % in_flight)) for source, target, size in transfers)
        for part in range(in_flight)
    )


def segments(rounds: Rounds, in_flight: int) -> Iterator[Round]:
    """Yield all segments of a schedule, in order."""
    for transfers, repeat in rounds:
        parts = cut(transfers, in_flight)
        for _ in range(repeat):
            yield from parts


class _Places:
    """Segments in order, and for how many messages of each something is still to happen."""

    def __init__(self) -> None:
        self._open: deque[int] = deque()
        self._oldest = 0

    def __len__(self) -> int:
        """Return how many there are from the oldest open one on."""
        return len(self._open)

    def add(self, messages: int) -> int:
        """Add a segment and return its number."""
        self._open.append(messages)
        number = self._oldest + len(self._open) - 1
        self._forget()
        return number

    def happened(self, number: int) -> None:
        """Note that it has happened for a message of segment ``number``."""
        self._open[number - self._oldest] -= 1
        self._forget()

    def _forget(self) -> None:
        while self._open and self._open[0] == 0:
            self._open.popleft()
            self._oldest += 1


class Segments:
    """Which segment may start now, told as messages leave and arrive.

    Attributes:
        in_flight: how many may be under way.
        tail: what messages take besides their links, in place of their own routes'; None: these.
        asks: whether bytes wait until senders know that an earlier segment has arrived.
    """

    def __init__(self, rounds: Rounds, in_flight: int, tail: Route | None = None, *, asks: bool = False) -> None:
        self.in_flight = in_flight
        self.tail = tail
        self.asks = asks
        self._coming = segments(rounds, in_flight)
        self._next = next(self._coming, None)
        #: messages of the segment started last that have not left their sender's links yet
        self._leaving = 0
        self._arriving, self._telling = _Places(), _Places()

    def start(self) -> tuple[int, Round] | None:
        """Return number and messages of a segment that is to start now, or None while none may."""
        if self._next is None or self._leaving:
            return None
        before = self._telling if any(size for *_, size in self._next) else self._arriving
        if len(before) >= self.in_flight:
            return None
        started, self._next = self._next, next(self._coming, None)
        self._leaving = len(started)
        self._arriving.add(len(started))
        return self._telling.add(len(started)), started

    def left(self) -> None:
        """Note that a message of the segment started last has left."""
        self._leaving -= 1

    def arrived(self, number: int) -> None:
        """Note that a message of segment ``number`` has arrived."""
        self._arriving.happened(number)

    def told(self, number: int) -> None:
        """Note that the sender of a message of segment ``number`` knows that it has arrived."""
        self._telling.happened(number)

    @property
    def over(self) -> bool:
        """Whether everything has arrived."""
        return self._next is None and not self._arriving
