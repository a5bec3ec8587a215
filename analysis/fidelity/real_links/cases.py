"""Cases for throttled links, and the CSV storage of their measurements."""

from __future__ import annotations

import csv
import math
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DATA = Path(__file__).parent / "data"

#: A send goes from host 0 to host 1, so it needs only two hosts.
OPS = ("send", "all_reduce", "all_gather", "reduce_scatter", "broadcast")
MEMBERS = (2, 3, 4, 8)
PAYLOADS = tuple(kib * 1024 for kib in (64, 256, 1024, 4096, 8192))
RATES = tuple(mbit * 1_000_000 for mbit in (20, 50, 100, 200, 500))

#: Cases that need more seconds than this on an ideal link are skipped.
LONGEST = 2.0


class Case(NamedTuple):
    """One collective of gloo over hosts with equal links.

    Attributes:
        op: the operation, as :class:`simdist._src.clock.communication.descriptors.CollectiveOp` names it, or ``send``.
        members: number of hosts.
        payload_bytes: the full message: the gathered tensor of an all-gather, the whole unreduced buffer of a
            reduction, the broadcast or sent tensor. A multiple of 4 bytes times members.
        rate_bits: bit/s of each direction of each link, headers included.
    """

    op: str
    members: int
    payload_bytes: int
    rate_bits: int

    @property
    def least_seconds(self) -> float:
        """Lower bound on the time of gloo's traffic, ignoring headers, latency and waiting."""
        n, depth = self.members, math.ceil(math.log2(self.members))
        messages = {
            "send": 1.0,
            "all_reduce": 2 * (n - 1) / n,
            "reduce_scatter": 2 * (n - 1) / n,
            "all_gather": (n - 1) / n,
            "broadcast": depth * (depth + 1) / 2,
        }
        return messages[self.op] * self.payload_bytes * 8 / self.rate_bits

    @property
    def repeats(self) -> int:
        """Number of measured repeats: five, and nine where that is cheap."""
        return 9 if self.least_seconds < 0.2 else 5


class Measurement(NamedTuple):
    """The measurements of one case.

    Attributes:
        case: the measured case.
        seconds: time from the last host's start until all hosts finish, per repeat.
        skew: time between the first and last host's start, per repeat.
        tx_bytes: frame bytes sent per host, averaged over repeats and excluding synchronization traffic.
        cpu_seconds: total CPU time of all hosts, averaged over repeats.
        frames_per_piece: frames per batch; see :mod:`analysis.fidelity.real_links.links`.
        burst_bytes: token bucket size.
        date, kernel, torch: measurement date and software versions.
    """

    case: Case
    seconds: tuple[float, ...]
    skew: tuple[float, ...]
    tx_bytes: tuple[int, ...]
    cpu_seconds: float
    frames_per_piece: int
    burst_bytes: int
    date: str
    kernel: str
    torch: str

    @property
    def spread(self) -> float:
        """Range of the repeats' times, relative to their median."""
        return (max(self.seconds) - min(self.seconds)) / statistics.median(self.seconds)


COLUMNS = ("op", "members", "payload_bytes", "rate_bits", *Measurement._fields[1:])


def all_cases() -> Iterator[Case]:
    """Yield all cases within :data:`LONGEST`, ordered by host count and then rate."""
    for members in MEMBERS:
        numbers = 4 * members  # bytes of one float32 per rank
        for rate in RATES:
            for op in OPS if members == 2 else OPS[1:]:
                for payload in PAYLOADS:
                    case = Case(op, members, math.ceil(payload / numbers) * numbers, rate)
                    if case.least_seconds <= LONGEST:
                        yield case


def read(file: Path) -> list[Measurement]:
    """Read the measurements in a file. A missing file counts as empty."""
    if not file.exists():
        return []
    with file.open(newline="", encoding="ascii") as text:
        return [_parsed(row) for row in csv.DictReader(text)]


def append(file: Path, measurements: list[Measurement]) -> None:
    """Append measurements to a file, writing a header if the file is new."""
    with file.open("a", newline="", encoding="ascii") as text:
        writer = csv.writer(text, lineterminator="\n")
        if text.tell() == 0:
            writer.writerow(COLUMNS)
        for found in measurements:
            times = (" ".join(f"{x:.6f}" for x in list_of) for list_of in (found.seconds, found.skew))
            writer.writerow((*found.case, *times, " ".join(map(str, found.tx_bytes)), *found[4:]))


def replace(file: Path, better: list[Measurement]) -> None:
    """Overwrite the stored measurements of the same cases."""
    by_case = {found.case: found for found in better}
    everything = [by_case.get(found.case, found) for found in read(file)]
    new = file.with_suffix(".new")
    new.unlink(missing_ok=True)
    append(new, everything)
    new.replace(file)


def _parsed(row: dict[str, str]) -> Measurement:
    return Measurement(
        Case(row["op"], int(row["members"]), int(row["payload_bytes"]), int(row["rate_bits"])),
        tuple(map(float, row["seconds"].split())),
        tuple(map(float, row["skew"].split())),
        tuple(map(int, row["tx_bytes"].split())),
        float(row["cpu_seconds"]),
        int(row["frames_per_piece"]),
        int(row["burst_bytes"]),
        row["date"],
        row["kernel"],
        row["torch"],
    )
