"""Predict the time and bytes of the measured cases, without fitting any parameter to them.

The network model and per-message overhead come from :mod:`analysis.fidelity.real_links.predict`. Delays, rates and the
initial window are the test bed's settings.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from analysis.fidelity.far_links.cases import Case, Measured
from analysis.fidelity.real_links.cases import DATA as REAL_LINKS
from analysis.fidelity.real_links.cases import read as read_real_links
from analysis.fidelity.real_links.links import burst_bytes, frames_per_piece
from analysis.fidelity.real_links.predict import (
    FRAME_BYTES,
    HEADER_BYTES,
    MTU,
    bytes_sent,
    meets_acknowledgements,
    message_overhead,
)
from simdist._src.clock.communication.algorithms import Plan, collectives_named
from simdist._src.clock.communication.algorithms.base import Rounds
from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp, SleepOp, WaveOps
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock

#: Processing time of the delaying switch in seconds, as measured by ping.
SWITCH = 0.0003
#: Initial TCP window in packets (RFC 6928 and the Linux default).
INITIAL_WINDOW = 10


class Prediction(NamedTuple):
    """A measured case and its simulated result."""

    measured: Measured
    seconds: float
    sent_bytes: float

    @property
    def error(self) -> float:
        """Signed relative error of the simulated time."""
        return self.seconds / self.measured.median - 1

    @property
    def byte_error(self) -> float:
        """Signed relative error of the bytes."""
        return self.sent_bytes / self.measured.sent_bytes - 1


def predictions(measured: Sequence[Measured]) -> list[Prediction]:
    """Predict every case."""
    overhead = message_overhead(read_real_links(REAL_LINKS / "measured.csv"))
    return [_predicted(one, overhead) for one in measured]


def _predicted(measured: Measured, overhead: float) -> Prediction:
    case = measured.case
    rounds, in_flight = _rounds(case, _network(case, overhead, 0.0))
    acknowledgements = (HEADER_BYTES + FRAME_BYTES) / max(2, frames_per_piece(case.upload_bits, case.members))
    meets = any(meets_acknowledgements(a_round) for a_round, _ in rounds)
    network = _network(case, overhead, acknowledgements if meets else 0.0)
    _, frames = bytes_sent(rounds, in_flight, case.members, acknowledgements)
    # After a pause, a token bucket releases its contents as one burst.
    start = burst_bytes(case.upload_bits, case.members) * 8 / case.upload_bits
    return Prediction(measured, simulated(case, network) - start, sum(frames))


def _network(case: Case, overhead: float, acknowledgements: float) -> Network:
    return Star(
        bandwidth=case.download_bits,
        upload=case.upload_bits,
        latency=(case.delay + SWITCH) / 2 if case.delay else 0.0,
        message_overhead=overhead,
        mtu=MTU,
        header_bytes=HEADER_BYTES,
        frame_bytes=FRAME_BYTES + round(acknowledgements),
        initial_window=INITIAL_WINDOW if case.connections == "rested" else None,
    ).network(case.members)


def _rounds(case: Case, network: Network) -> tuple[Rounds, int]:
    """Return the messages of a case and the number of segments in flight."""
    if case.op == "send":
        return ((((0, 1, case.payload_bytes),), 1),), 1
    if case.op == "exchange":
        return ((((0, 1, case.payload_bytes),), 1), (((1, 0, case.payload_bytes),), 1)), 1
    planner = AlgorithmSelector(network, (1, case.members), collectives_named(_collectives(case)))
    plan: Plan = planner.select_plans("shards", case.op, case.payload_bytes)[0]
    return plan.rounds(case.op, case.payload_bytes, case.members), plan.in_flight(case.op)


def _collectives(case: Case) -> str:
    return "gloo(barrier=true)" if case.late else "gloo(apart=0)"


def simulated(case: Case, network: Network) -> float:
    """Return the simulated seconds from the last host's start until all hosts finish."""
    compute = ComputeModel(1.0, (1.0,) * case.members)
    timeline = EventClock(network, (1, case.members), collectives_named(_collectives(case)), compute)
    late = [max(0.0, case.late if host == 0 else -case.late) for host in range(case.members)]
    programs = [iter(((SleepOp(wait),), *_waves(case, host))) for host, wait in enumerate(late)]
    awake = set(range(case.members))
    while awake:
        for host in sorted(awake):
            wave = next(programs[host], None)
            if wave is not None:
                timeline.submit(host, wave)
        awake = {woken.worker for woken in timeline.advance()}
    return max(timeline.clock(host) for host in range(case.members)) - max(late)


def _waves(case: Case, host: int) -> tuple[WaveOps, ...]:
    sending = SendOp(1 - host, case.payload_bytes, "optimizer", "message", "fp32", "", wait=False)
    if case.op == "exchange":
        return (sending,), (ReceiveOp(1 - host, None),)
    if case.op == "send":
        return ((sending,) if host == 0 else (ReceiveOp(0, None),),)
    return ((CollectiveOp(case.op, "shards", "optimizer", "message", "fp32", case.payload_bytes),),)


def write(found: Sequence[Prediction], file: Path) -> None:
    """Write all cases with their errors as CSV."""
    with file.open("w", newline="", encoding="ascii") as text:
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow((*Case._fields, "measured_seconds", "simulated_seconds", "error", "byte_error", "load"))
        for one in sorted(found, key=lambda one: one.measured.case):
            numbers = f"{one.measured.median:.6f}", f"{one.seconds:.6f}", f"{one.error:.4f}", f"{one.byte_error:.5f}"
            writer.writerow((*one.measured.case, *numbers, one.measured.load))
