"""Parsing of traces for the mahimahi network emulator (Netravali et al., USENIX ATC 2015; ``mm-link``).

Each line is an integer time in milliseconds at which one 1,500-byte packet may cross the link. Times may repeat but
never decrease. The last time is also the period, because it becomes time zero of the next repetition (``LinkQueue`` in
``src/frontend/link_queue.cc``).
"""

from __future__ import annotations

from collections import Counter
from fractions import Fraction
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import InputError
from simdist._src.base.files.csv_reader import CsvTable

PACKET_BITS = 1500 * 8
#: Default width in seconds of the bins over which packets are averaged.
DEFAULT_BIN_SECONDS = 0.1
#: Maximum digits in a timestamp; enough for about 300,000 years.
_MAX_DIGITS = 16


class PeriodicRates(NamedTuple):
    """A periodic, piecewise-constant rate: start times (s), rates (bit/s) and the period (s)."""

    times: list[float]
    rates: list[float]
    period: float


def compute_binned_rates(times: npt.NDArray[np.int64], path: str, width: float) -> PeriodicRates:
    """Convert packet times in milliseconds to average rates over bins of ``width`` seconds.

    The last bin may be shorter. Packets at the final timestamp count toward the first bin, since that time starts the
    next period. All bits are preserved: the sum of rate * bin width is 12,000 bits (1,500 bytes) times the number of
    packets.

    Raises:
        InputError: if the trace is empty or has zero duration, or ``width`` is not a whole number of milliseconds.
    """
    bin_ms = Fraction(str(width)) * 1000
    if bin_ms.denominator != 1:
        raise InputError(
            f"got network.trace.bin {width:g} s; expected a whole number of milliseconds, the resolution of a "
            "mahimahi trace"
        )
    end = int(times[-1]) if len(times) else 0
    if end == 0:
        got = "whose last time is 0 ms" if len(times) else "which is empty"
        raise InputError(f"got the mahimahi trace {path}, {got}; expected millisecond timestamps that end above zero")
    bins, counts = np.unique((times % end) // min(int(bin_ms), end), return_counts=True)
    packets = Counter(dict(zip(bins.tolist(), counts.tolist(), strict=True)))
    rates = PeriodicRates([], [], end / 1000)
    # The rate can change only at a nonempty bin or the one after it, so long gaps are skipped.
    for index in sorted({0, *packets, *(occupied + 1 for occupied in packets)}):
        start = index * int(bin_ms)
        if start >= end:
            break
        width_ms = min(int(bin_ms), end - start)
        rate = packets[index] * PACKET_BITS * 1000 / width_ms
        if not rates.rates or rate != rates.rates[-1]:
            rates.times.append(start / 1000)
            rates.rates.append(rate)
    return rates


def parse_bare_times(text: str) -> npt.NDArray[np.int64] | None:
    """Return the packet times in ms of a valid mahimahi trace with only digits and newlines; else None.

    With one line per packet, ten minutes at 100 Mbit/s are five million lines: too many for the general CSV parser.
    """
    if not text[:1].isdigit() or any(part.encode().translate(None, b"0123456789\n") for part in (text[:100], text)):
        return None
    times = np.fromstring(text, np.int64, sep="\n")
    return times if times[-1] < 10**_MAX_DIGITS and (times[1:] >= times[:-1]).all() else None


def parse_times(sheet: CsvTable) -> npt.NDArray[np.int64]:
    """Return the packet times in milliseconds of a mahimahi trace that was read as a one-column table.

    Raises:
        InputError: for a line that is not an integer, or is less than the previous one.
    """
    times: list[int] = []
    for line, cells in enumerate(sheet.rows):
        (text, *more) = cells
        if more or not (text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS):
            got = " ".join(cells)
            raise InputError(
                f"{sheet.locate_row(line)}: got {got!r}; expected a whole number of milliseconds in each line, as in a "
                "mahimahi trace"
            )
        if times and int(text) < times[-1]:
            raise InputError(
                f"{sheet.locate_row(line)}: got {text} ms after {times[-1]}; expected times that do not decrease, as "
                "in a "
                "mahimahi trace"
            )
        times.append(int(text))
    return np.array(times, np.int64)
