"""TCP slow start: the time a sender waits for acknowledgments while its congestion window grows.

A connection that was idle sends its initial window and doubles it after each round trip (RFC 5681, 3.1), until sending
one window takes a full round trip. Linux resets the window of a connection that is idle for longer than the
retransmission timeout, which is at least 200 ms (RFC 5681, 4.1). In a synchronous training step, the first collective
of each kind on a mesh axis therefore pays for slow start and later ones do not. Asynchronous workers use the simulated
idle time instead.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from simdist._src.clock.communication.algorithms.transfers import Phase
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.route_cache import RouteCache
from simdist._src.clock.timing.collectives.route_sets import Index

#: Idle seconds after which slow start restarts: Linux's minimum retransmission timeout (TCP_RTO_MIN).
IDLE_RESTART_SECONDS = 0.2
#: Steps of a phase after which the window no longer matters, since each step at least doubles the bytes sent.
_MAX_STEPS = 40


def compute_delay(size: float, before: float, first: float, wire: float, way: float) -> float:
    """Return the seconds by which slow start delays a message.

    Args:
        size: message size in bytes.
        before: bytes sent on the connection since it was last idle.
        first: initial window in bytes.
        wire: transmission time of the message in seconds.
        way: round-trip time in seconds.

    >>> compute_delay(30_000, 0, 10_000, wire=0.003, way=0.020)
    0.019
    """
    seconds, window, sent = 0.0, first + before, 0.0
    while sent + window < size and wire * window / size < way:
        seconds += way - wire * window / size
        sent += window
        window *= 2
    return seconds


def compute_message_delay(network: Network, source: int, target: int, size: int) -> float:
    """Return the slow-start delay, in seconds, of a point-to-point message on a connection that was idle."""
    if math.isinf(network.first_window):
        return 0.0
    links, latency, ack_latency, window = network.route(source, target)
    wire = max([window.min_send_seconds(size), *(size * 8 / float(network.capacities[link]) for link in links)])
    return compute_delay(size, 0.0, network.first_window, wire, latency + ack_latency)


def compute_collective_delays(first: float, phases: Sequence[Phase], book: RouteCache, groups: Index) -> Floats:
    """Return each group's slow-start delay, in seconds, for a collective whose connections were all idle.

    Each round of messages is delayed according to its largest message, sent at the rate of the round as a whole.

    Args:
        first: initial TCP congestion window in bytes.
        book: cache of network routes.
        groups: the workers of each process group; shape [groups, members].
    """
    seconds = np.zeros(len(groups))
    if math.isinf(first):
        return seconds
    sent: dict[int, float] = {}  # keyed by route set; the cache has one per set of sender-receiver pairs
    for phase in phases:
        for step in range(min(phase.steps, _MAX_STEPS)):
            source, target, size = phase.moves(step).messages()
            largest = float(size.max(initial=0))
            if not largest:
                continue
            lanes = book.get_routes(groups, source, target)
            spans, before = lanes.time_segment(size), sent.get(id(lanes), 0.0)
            timings = zip(spans.departed.tolist(), (spans.acknowledged - spans.departed).tolist(), strict=True)
            seconds += [compute_delay(largest, before, first, wire, round_trip) for wire, round_trip in timings]
            sent[id(lanes)] = before + largest
    return seconds
