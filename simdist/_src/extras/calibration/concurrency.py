"""Detection of iperf processes that ran at the same time, whose rates add up.

Tests from one address to another on different ports are summed if any of these holds:

- Their times overlap. Start times come from JSON, CSV, ``-V``, ``--timestamps`` or a launcher's timestamps. Tests that
  start apart count with their rates during the overlap.
- They have no start times and equally many streams, and each has its own label, such as a title from ``-T``.
- Their lines interleave in one file.

Other tests count as repeats. If they use different ports and have no start times, a note also gives their sum. Tests
between different pairs of addresses are never summed.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest

from simdist._src.base.files.iperf3_reader import Interval, Transfer, average_rate
from simdist._src.base.settings.units import format_rate
from simdist._src.extras.calibration.result import round_significant
from simdist._src.runs.storage.grouping import group_by

#: Seconds by which two start times, which are rounded down, can misstate their distance.
_CLOCK_ERROR = 0.99


def merge_concurrent(transfers: Sequence[Transfer], notes: list[str]) -> list[Transfer]:
    """Replace the transfers that shared a direction at the same time by one transfer with all their streams."""
    # Only one host's clock is compared with itself.
    directions = group_by(
        transfers, lambda measured: (measured.source, measured.target, measured.protocol, measured.process.host)
    )
    merged = []
    for (source, target, *_), group in directions.items():
        batches = [(batch, "their times overlap") for batch in _find_overlaps(group)]
        untimed = [transfer for transfer in group if transfer.process.start is None]
        titled = [transfer for transfer in untimed if transfer.process.label]
        alike = len({transfer.streams for transfer in titled}) == 1
        if alike and len({transfer.process.label for transfer in titled}) >= len(_group_ports(titled)) > 1:
            batches.append((titled, "each has its own label and port"))
            untimed = [transfer for transfer in untimed if not transfer.process.label]
        merged += untimed
        if len(ports := _group_ports(untimed)) > 1:
            total = format_rate(
                round_significant(sum(statistics.median(transfer.rate for transfer in port) for port in ports))
            )
            notes.append(
                f"{source} to {target}: tests on {len(ports)} ports have no start times and count as repeats. If they "
                f"ran at the same time, the link carried their sum, {total}: record them with --json (iperf 2: -y C)"
            )
        for batch, reason in batches:
            for row in zip_longest(*_group_ports(batch)):
                together = [transfer for transfer in row if transfer is not None]
                merged.append(_add(together))
                if len(together) > 1:
                    notes.append(f"{source} to {target}: {len(together)} concurrent tests are summed, because {reason}")
    return merged


def _group_ports(transfers: Sequence[Transfer]) -> list[list[Transfer]]:
    """Group distinct transfers by their port, on which only one runs at a time."""
    return list(group_by(dict.fromkeys(transfers), lambda measured: measured.process.port).values())


def _find_overlaps(transfers: Sequence[Transfer]) -> Iterator[list[Transfer]]:
    """Partition the transfers that have a start time into batches that certainly share a moment."""
    batch: list[Transfer] = []
    end = 0.0
    timed = [(transfer.process.start, transfer) for transfer in transfers if transfer.process.start is not None]
    for start, timed_transfer in sorted(timed, key=lambda pair: pair[0]):
        if batch and start + _CLOCK_ERROR > end:
            yield batch
            batch = []
        end = min(end, start + timed_transfer.process.seconds) if batch else start + timed_transfer.process.seconds
        batch.append(timed_transfer)
    yield batch


def _add(transfers: Sequence[Transfer]) -> Transfer:
    """Sum the rates while all transfers ran, because each may be faster before and after."""
    if len(transfers) == 1:
        return transfers[0]
    starts = [transfer.process.start or 0.0 for transfer in transfers]
    ends = [start + transfer.process.seconds for start, transfer in zip(starts, transfers, strict=True)]
    first, last, span, rate = max(starts), min(ends), max(ends) - min(starts), 0.0
    for start, measured in zip(starts, transfers, strict=True):
        clipped = [Interval(max(a, first - start), min(b, last - start), value) for a, b, value in measured.intervals]
        if len(clipped) > 1 and (shared := average_rate([part for part in clipped if part.end > part.start])):
            rate += measured.rate * shared / average_rate(measured.intervals)
        else:  # Spread its data over the whole batch, which gives a lower bound.
            rate += measured.rate * (measured.process.seconds / span if span > measured.process.seconds + 1.5 else 1)
    streams, received = (
        sum(transfer.streams for transfer in transfers),
        all(transfer.received for transfer in transfers),
    )
    return replace(transfers[0], streams=streams, rate=rate, received=received, intervals=())
