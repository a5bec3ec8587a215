"""Splitting of a collective's rounds of messages into pipelined segments, and when each segment may start.

A collective algorithm is a sequence of rounds. If the library keeps several segments in flight (two for gloo, more for
NCCL), each round is split into that many segments, which hides latency. A segment may start once the previous segment
has left and the segment ``in_flight`` positions earlier has arrived. If the sender needs an acknowledgment (``asks``),
it also waits for the return trip. With one segment in flight, rounds act as barriers. A fully pipelined collective,
such as NCCL's, is a single segment that arrives a fixed time after it has left.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from simdist.communication.algorithms.base import Round, Rounds
from simdist.network.flow_simulator import Route


def split_round(transfers: Round, in_flight: int) -> tuple[Round, ...]:
    """Split each (source, target, bytes) message of a round into ``in_flight`` nearly equal segments.

    >>> split_round(((0, 1, 5), (1, 0, 4)), 2)
    (((0, 1, 3), (1, 0, 2)), ((0, 1, 2), (1, 0, 2)))
    """
    if in_flight == 1:
        return (transfers,)
    return tuple(
        tuple((source, target, size // in_flight + (part < size % in_flight)) for source, target, size in transfers)
        for part in range(in_flight)
    )


def iter_segments(rounds: Rounds, in_flight: int) -> Iterator[Round]:
    """Yield the messages of all rounds in order, with each round split into ``in_flight`` pipelined segments."""
    for transfers, repeat in rounds:
        parts = split_round(transfers, in_flight)
        for _ in range(repeat):
            yield from parts


class _PendingCounts:
    """Queue that counts the unfinished messages in each pipelined segment of a collective."""

    def __init__(self) -> None:
        self._open: deque[int] = deque()
        self._oldest = 0

    def __len__(self) -> int:
        """Return the number of batches of messages from the oldest that has an unfinished message to the last added."""
        return len(self._open)

    def add(self, messages: int) -> int:
        """Append a segment (batch of messages) with ``messages`` unfinished messages, and return its index."""
        self._open.append(messages)
        number = self._oldest + len(self._open) - 1
        self._drop_completed()
        return number

    def happened(self, number: int) -> None:
        """Mark one message as complete in the segment (batch of messages) with index ``number``."""
        self._open[number - self._oldest] -= 1
        self._drop_completed()

    def _drop_completed(self) -> None:
        while self._open and self._open[0] == 0:
            self._open.popleft()
            self._oldest += 1


class SegmentPipeline:
    """State machine that starts the segments (pipelined slices of rounds) of a collective as earlier ones progress.

    Attributes:
        in_flight: maximum number of segments in flight.
        tail: latency and limit on bytes in flight that replace those of the messages' own routes, or None to keep them.
        asks: whether a nonempty segment waits for the acknowledgment of an earlier segment.
        only_round: the messages if they all start at once, and so need no pacing; otherwise empty.
    """

    def __init__(self, rounds: Rounds, in_flight: int, tail: Route | None = None, *, asks: bool = False) -> None:
        self.in_flight = in_flight
        self.tail = tail
        self.asks = asks
        self.only_round = rounds[0][0] if in_flight == 1 and len(rounds) == 1 and rounds[0][1] == 1 else ()
        self._remaining = iter_segments(rounds, in_flight)
        self._next = next(self._remaining, None)
        #: Messages of the latest segment that have not yet left their links.
        self._leaving = 0
        self._arriving, self._unacknowledged = _PendingCounts(), _PendingCounts()

    def start(self) -> tuple[int, Round] | None:
        """Start the next batch of messages; return (index, messages), or None if it must wait or none is left."""
        if self._next is None or self._leaving:
            return None
        before = self._unacknowledged if any(size for *_, size in self._next) else self._arriving
        if len(before) >= self.in_flight:
            return None
        started, self._next = self._next, next(self._remaining, None)
        self._leaving = len(started)
        self._arriving.add(len(started))
        return self._unacknowledged.add(len(started)), started

    def mark_departed(self) -> None:
        """Record that one message of the batch that :meth:`start` returned last has sent its last byte."""
        self._leaving -= 1

    def mark_arrived(self, number: int) -> None:
        """Record the arrival of one message of the batch for which :meth:`start` returned the index ``number``."""
        self._arriving.happened(number)

    def mark_acknowledged(self, number: int) -> None:
        """Record the acknowledgment of one message of the batch for which :meth:`start` returned index ``number``."""
        self._unacknowledged.happened(number)

    @property
    def is_finished(self) -> bool:
        """Whether all messages of the collective have been sent and have arrived."""
        return self._next is None and not self._arriving
