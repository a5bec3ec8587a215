"""What TCP's windows cost while they open: seconds in which a sender waits to hear from its receiver.

A connection that has rested sends its first window, and twice as much after each time there and back (slow start, RFC
5681, 3.1), until a window lasts as long as that way. Linux closes the windows of connections that rest for longer than
a retransmission timeout, 200 ms and more (RFC 5681, 4.1). So in a step the first collective of each kind on an axis
begins with rested connections, and those after it with open ones; workers that talk at different times go by the clock.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from simdist.communication.algorithms.transfers import Phase
from simdist.network.array_types import Floats
from simdist.network.network import Network
from simdist.timing.collectives.route_cache import LaneBook
from simdist.timing.collectives.route_sets import Index

#: seconds after which a connection has rested: the shortest retransmission timeout of Linux (TCP_RTO_MIN)
REST = 0.2
#: steps of a phase after which windows are open, or too wide to matter: each step at least doubles what was sent
_STEPS = 40


def waited(size: float, before: float, first: float, wire: float, way: float) -> float:
    """Return the seconds that a message waits for its connection's window.

    Args:
        size: of the message, in bytes.
        before: bytes that went over the connection since it rested.
        first: bytes of the first window.
        wire: seconds that the message takes on the wire.
        way: seconds there and back.

    >>> waited(30_000, 0, 10_000, wire=0.003, way=0.020)
    0.019
    """
    seconds, window, sent = 0.0, first + before, 0.0
    while sent + window < size and wire * window / size < way:
        seconds += way - wire * window / size
        sent += window
        window *= 2
    return seconds


def of_message(network: Network, source: int, target: int, size: int) -> float:
    """Return the seconds that a message between two workers waits on a connection that has rested."""
    if math.isinf(network.first_window):
        return 0.0
    links, latency, word, window = network.route(source, target)
    wire = max(window.held(size), *(size * 8 / float(network.capacities[link]) for link in links))
    return waited(size, 0.0, network.first_window, wire, latency + word)


def of_collective(first: float, phases: Sequence[Phase], book: LaneBook, groups: Index) -> Floats:
    """Return the seconds that groups wait for windows in a collective, if all its connections have rested.

    In each round the longest message counts, at the rate at which the round's bytes leave.

    Args:
        first: bytes of the first window.
        groups: the workers of each; shape [groups, members].
    """
    seconds = np.zeros(len(groups))
    if math.isinf(first):
        return seconds
    sent: dict[int, float] = {}  # by lanes, of which the book has one for each set of pairs
    for phase in phases:
        for step in range(min(phase.steps, _STEPS)):
            source, target, size = phase.moves(step).messages()
            longest = float(size.max(initial=0))
            if not longest:
                continue
            lanes = book.lanes(groups, source, target)
            spans, before = lanes.spans(size), sent.get(id(lanes), 0.0)
            ways = zip(spans.left.tolist(), (spans.told - spans.left).tolist(), strict=True)
            seconds += [waited(longest, before, first, wire, way) for wire, way in ways]
            sent[id(lanes)] = before + longest
    return seconds
