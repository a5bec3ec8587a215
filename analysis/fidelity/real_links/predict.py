"""Predict the time and bytes of the measured cases, calibrating only the per-message overhead.

The model is an Ethernet star with MTU 1500 and the ``gloo`` profile. Two further effects are derived from the test
bed's settings (see ../README.md).

Acknowledgments take 66 bytes per two segments or per batch of frames. In a ring of three or more hosts they compete
with data; between two hosts they are piggybacked. Token buckets give each link a head start, because they release a
burst after a pause.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

import numpy as np

from analysis.fidelity.real_links.cases import Case, Measurement
from simdist._src.clock.communication.algorithms import GroupShape, collectives_named
from simdist._src.clock.communication.algorithms.base import Plan, Round, Rounds
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.flow_simulator import drain
from simdist._src.clock.timing.collectives.durations import CollectiveTimer
from simdist._src.clock.timing.collectives.segments import split_round
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist.errors import InputError

#: Ethernet overhead as Linux counts it, TCP/IP header size and packet size, in bytes.
FRAME_BYTES, HEADER_BYTES, MTU = 14, 52, 1500
#: Size of gloo's message header and of each ready notification (``Op.preamble`` in gloo/transport/tcp/pair.h).
PREAMBLE_BYTES = 48
#: The only case used for calibration.
CALIBRATION = Case("send", 2, 65536, 100_000_000)


class Prediction(NamedTuple):
    """A measured case and its simulated result.

    Attributes:
        measured: the measurement.
        seconds: simulated time.
        sent_bytes: simulated payload bytes sent per host.
        frame_bytes: simulated wire bytes per host, including headers, gloo's control messages and acknowledgments.
    """

    measured: Measurement
    seconds: float
    sent_bytes: tuple[int, ...]
    frame_bytes: tuple[float, ...]

    @property
    def measured_seconds(self) -> float:
        return statistics.median(self.measured.seconds)

    @property
    def error(self) -> float:
        """Signed relative error of the simulated time."""
        return self.seconds / self.measured_seconds - 1

    @property
    def byte_error(self) -> float:
        """Signed relative error of the bytes that all hosts sent together."""
        return sum(self.frame_bytes) / sum(self.measured.tx_bytes) - 1


def predictions(measurements: Iterable[Measurement]) -> list[Prediction]:
    """Predict every case except the calibration case.

    Raises:
        InputError: if the calibration case has not been measured.
    """
    known = list(measurements)
    overhead = message_overhead(known)
    return [predicted(found, overhead) for found in known if found.case != CALIBRATION]


def message_overhead(measurements: Iterable[Measurement]) -> float:
    """Return the per-message overhead in seconds, derived from the calibration case.

    Raises:
        InputError: if the calibration case has not been measured.
    """
    calibration = next((found for found in measurements if found.case == CALIBRATION), None)
    if calibration is None:
        raise InputError(f"the calibration case {CALIBRATION} is missing; run with --measure")
    return statistics.median(calibration.seconds) - _seconds(calibration, 0.0)


def predicted(measured: Measurement, overhead: float) -> Prediction:
    """Predict one case, given the per-message overhead in seconds."""
    case = measured.case
    sent, frames = bytes_sent(_rounds(case), _in_flight(case), case.members, _ack_bytes(measured))
    return Prediction(measured, _seconds(measured, overhead), sent, frames)


def bytes_sent(
    rounds: Rounds, in_flight: int, members: int, ack_bytes: float
) -> tuple[tuple[int, ...], tuple[float, ...]]:
    """Return the payload bytes and frame bytes that each rank sends (see :class:`Prediction`).

    Args:
        ack_bytes: acknowledgment bytes per packet, when not piggybacked on data.
    """
    sent, frames = [0] * members, [0.0] * members
    for a_round, repeats in rounds:
        pairs = _pairs(a_round)
        for source, target, size in chain.from_iterable(split_round(a_round, in_flight)):
            if size == 0:
                continue  # a ready notification, which is counted with its message
            sent[source] += size * repeats
            packets = math.ceil((size + PREAMBLE_BYTES) / (MTU - HEADER_BYTES))
            word = PREAMBLE_BYTES + HEADER_BYTES + FRAME_BYTES
            frames[source] += repeats * (size + PREAMBLE_BYTES + packets * (HEADER_BYTES + FRAME_BYTES) + word)
            acknowledgements = 0.0 if (target, source) in pairs else packets * ack_bytes
            frames[target] += repeats * (word + acknowledgements)
    return tuple(sent), tuple(frames)


def _seconds(measured: Measurement, overhead: float) -> float:
    case = measured.case
    both_ways = any(meets_acknowledgements(a_round) for a_round, _ in _rounds(case))
    star = Star(
        bandwidth=case.rate_bits,
        latency=0.0,
        message_overhead=overhead,
        mtu=MTU,
        header_bytes=HEADER_BYTES,
        frame_bytes=FRAME_BYTES + (round(_ack_bytes(measured)) if both_ways else 0),
    )
    network = star.network(case.members)
    if case.op == "send":
        seconds = float(drain(network.sharing, [network.route(0, 1)], [case.payload_bytes])[0])
    else:
        times = CollectiveTimer(network, AlgorithmSelector(network, (1, case.members), collectives_named("gloo")))
        found = times.compute_durations("shards", case.op, case.payload_bytes, 0, np.zeros(1), 0.0)
        assert found is not None, "one group alone has a closed form"
        seconds = float(found.seconds[0])
    return seconds - _head_start(measured, overhead)


def _ack_bytes(measured: Measurement) -> float:
    """Return the acknowledgment bytes per segment."""
    return (HEADER_BYTES + FRAME_BYTES) / max(2, measured.frames_per_piece)


def _head_start(measured: Measurement, overhead: float) -> float:
    """Return the seconds saved by token bucket bursts.

    An idle link accumulates tokens up to its bucket size. Links are idle before their first transfer, and for two
    message latencies between the phases of a reduction. On the critical path, each level of a broadcast tree and each
    direction of a two-host all-gather starts on an idle link.
    """
    case = measured.case
    full = measured.burst_bytes * 8 / case.rate_bits
    if case.op == "broadcast":
        return full * sum(any(size for *_, size in a_round) for a_round, _ in _rounds(case))
    if case.op in ("all_reduce", "reduce_scatter"):
        return full + min(full, 2 * overhead)
    if case.op == "all_gather" and case.members == 2:
        return 2 * full
    return full


def _rounds(case: Case) -> Rounds:
    if case.op == "send":
        return ((((0, 1, case.payload_bytes),), 1),)
    return _plan(case).rounds(case.op, case.payload_bytes, case.members)


def _in_flight(case: Case) -> int:
    return 1 if case.op == "send" else _plan(case).in_flight(case.op)


def _plan(case: Case) -> Plan:
    shape = GroupShape.flat(case.members)
    return collectives_named("gloo").choose(case.op, case.payload_bytes, shape, 0, lambda _: 0.0)


def meets_acknowledgements(a_round: Round) -> bool:
    """Return whether a host's data shares its link with acknowledgments to a different host."""
    pairs = _pairs(a_round)
    senders, receivers = ({pair[end] for pair in pairs} for end in (0, 1))
    return any((target, source) not in pairs for source, target in pairs if {source, target} & senders & receivers)


def _pairs(a_round: Round) -> set[tuple[int, int]]:
    return {(source, target) for source, target, _ in a_round}
