"""Cases for delayed and asymmetric links, and the CSV storage of their measurements."""

from __future__ import annotations

import csv
import math
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DATA = Path(__file__).parent / "data"
MEASURED = DATA / "measured.csv"
KIB = 1024
#: Default skew between the first and last host's start, in seconds.
APART = 0.003
#: Idle seconds before each repeat of a slow-start case. Linux halves the window per idle period of 200 ms or more.
REST = 2.5
REPEATS = 5


class Case(NamedTuple):
    """One gloo operation on throttled links.

    Attributes:
        part: the case's group in the results table.
        op: a collective, ``send``, or ``exchange`` (two hosts call ``isend``, then ``irecv``).
        members: number of hosts.
        payload_bytes: the full buffer, as in :mod:`analysis.fidelity.real_links.cases`; for an all-to-all, one host's
            input.
        upload_bits, download_bits: bit/s to and from the switch, including headers.
        delay: seconds by which the switch delays each frame.
        late: seconds by which host 0 starts after the others; negative if it starts first.
        connections: ``open``, ``rested`` (idle long enough to trigger slow start), or ``long queue`` (BBR with a long
            host queue).
    """

    part: str
    op: str
    members: int
    payload_bytes: int
    upload_bits: int
    download_bits: int
    delay: float = 0.0
    late: float = APART
    connections: str = "open"

    @property
    def links(self) -> tuple[int, int, int, float, str]:
        """The link settings that cases must share to be measured in one launch."""
        return self.members, self.upload_bits, self.download_bits, self.delay, self.connections


class Measured(NamedTuple):
    """The measurements of one case.

    Attributes:
        seconds: time from the last host's start until all hosts finish, per repeat.
        sent_bytes: frame bytes sent by all hosts, averaged over repeats.
        cpu_share: fraction of the machine's CPU capacity used by the hosts' processes.
        load: 1-minute load average just before the measurement.
        date, kernel, torch: measurement date and software versions.
    """

    case: Case
    seconds: tuple[float, ...]
    sent_bytes: int
    cpu_share: float
    load: float
    date: str
    kernel: str
    torch: str

    @property
    def median(self) -> float:
        return statistics.median(self.seconds)


COLUMNS = (*Case._fields, *Measured._fields[1:])


def all_cases() -> Iterator[Case]:
    """Yield every case."""
    for members in range(2, 9):
        for mbit, sizes in ((20, (256, 1024)), (100, (256, 1024, 4096))):
            for kib in sizes:
                yield _case("all-to-all", "all_to_all", members, kib, mbit)
    for mbit in (20, 100):
        for kib in (256, 1024):
            for late in (APART, -APART):
                yield _case("exchange of two, isend first", "exchange", 2, kib, mbit, late=late)
    for op, members in (("all_gather", 2), ("all_to_all", 2), ("exchange", 2), ("all_to_all", 3), ("all_to_all", 4)):
        for mbit in (20, 100):
            for kib in (256, 1024):
                yield _case("begun together", op, members, kib, mbit, late=0.0)
    for members, mbit, delay in (
        (2, 50, 0.010), (4, 50, 0.010), (8, 50, 0.010), (4, 50, 0.020), (4, 100, 0.001), (4, 100, 0.010),
        (2, 100, 0.020),
    ):  # fmt: skip
        for op in ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"):
            for kib in (64, 256, 1024, 4096):
                if not (op == "broadcast" and kib == 4096 and members > 2):
                    yield _case(f"{delay * 1000:g} ms", op, members, kib, mbit, delay=delay)
        if members == 2:
            for kib in (64, 256, 1024):
                for late in (-APART, 2 * delay):
                    yield _case(f"{delay * 1000:g} ms", "send", 2, kib, mbit, delay=delay, late=late)
    for members, up, down in ((5, 100, 25), (5, 50, 20), (3, 100, 50)):
        for op in ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"):
            for kib in (256, 768, 2048):
                if not (op == "broadcast" and kib == 2048):
                    yield _case("downlink slower than uplink", op, members, kib, up, down)
    for mbit, delay in ((50, 0.010), (100, 0.010), (100, 0.020)):
        for kib in (16, 32, 64, 128, 256, 1024):
            yield _case("rested connections", "send", 2, kib, mbit, delay=delay, late=2 * delay, connections="rested")
    for op in ("all_reduce", "all_gather"):
        for kib in (64, 256, 1024):
            yield _case("rested connections", op, 4, kib, 50, delay=0.010, connections="rested")
    for members in (2, 4, 8):
        for op in ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"):
            for kib in (256, 1024, 4096):
                yield _case("long queues", op, members, kib, 100, connections="long queue")


def _case(
    part: str, op: str, members: int, kib: int, up: int, down: int | None = None, *, delay: float = 0.0,
    late: float = APART, connections: str = "open",
) -> Case:  # fmt: skip
    numbers = 4 * members
    payload = math.ceil(kib * KIB / numbers) * numbers
    return Case(part, op, members, payload, up * 10**6, (down or up) * 10**6, delay, late, connections)


def read(file: Path = MEASURED) -> list[Measured]:
    """Read the measurements in a file. A missing file counts as empty."""
    if not file.exists():
        return []
    with file.open(newline="", encoding="ascii") as text:
        return [_parsed(row) for row in csv.DictReader(text)]


def append(measured: list[Measured], file: Path = MEASURED) -> None:
    """Append measurements to a file, writing a header if the file is new."""
    with file.open("a", newline="", encoding="ascii") as text:
        writer = csv.writer(text, lineterminator="\n")
        if text.tell() == 0:
            writer.writerow(COLUMNS)
        for one in measured:
            writer.writerow((*one.case, " ".join(f"{x:.6f}" for x in one.seconds), *one[2:]))


def _parsed(row: dict[str, str]) -> Measured:
    case = Case(
        row["part"], row["op"], int(row["members"]), int(row["payload_bytes"]), int(row["upload_bits"]),
        int(row["download_bits"]), float(row["delay"]), float(row["late"]), row["connections"],
    )  # fmt: skip
    return Measured(
        case, tuple(map(float, row["seconds"].split())), int(row["sent_bytes"]), float(row["cpu_share"]),
        float(row["load"]), row["date"], row["kernel"], row["torch"],
    )  # fmt: skip
