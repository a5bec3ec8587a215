"""Splitting of a collective's rounds of messages into pipelined segments, and when each segment may start.

A collective algorithm is a sequence of rounds. If the library keeps several segments in flight (two for gloo, more for
NCCL), each round is split into that many segments, which hides latency. A segment may start once the previous segment
has left and the segment ``in_flight`` positions earlier has arrived. If the sender needs an acknowledgment (``asks``),
it also waits for the return trip. With one segment in flight, rounds act as barriers. A fully pipelined collective,
such as NCCL's, is a single segment that arrives a fixed time after it has left.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from simdist._src.clock.communication.algorithms.base import Round, Rounds
from simdist._src.clock.network.flow_simulator import Route
from simdist._src.clock.network.round_script import RoundScript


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


class SegmentPipeline(NamedTuple):
    """The messages of one process group's collective, which the flow simulator sends segment by segment.

    Attributes:
        routes: the routes that the messages of ``script`` refer to.
        in_flight: maximum number of segments in flight.
        asks: whether a nonempty segment waits for the acknowledgment of an earlier segment.
    """

    script: RoundScript
    routes: Sequence[Route]
    in_flight: int
    asks: bool
