"""Traces as the network emulator mahimahi replays them (Netravali et al., USENIX ATC 2015; ``mm-link``).

Each line is a whole number of milliseconds at which 1,500 bytes may cross the link; a time may come again, times never
fall. After the last time the trace begins again: that time is the zero of the next round (``LinkQueue`` in
``src/frontend/link_queue.cc``), so it is also the period.
"""

from __future__ import annotations

from collections import Counter
from fractions import Fraction
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from simdist.errors import InputError
from simdist.files.csv_reader import Sheet

PACKET_BITS = 1500 * 8
#: seconds over which opportunities are averaged, unless the settings say otherwise
BIN = 0.1
#: digits of the longest time: a million years
_DIGITS = 16


class Rates(NamedTuple):
    """Rates (bit/s) that hold from times (s) on, and the period (s) after which they begin again."""

    times: list[float]
    rates: list[float]
    period: float


def rates_of(times: npt.NDArray[np.int64], path: str, width: float) -> Rates:
    """Return the rates of a trace, averaged over bins of ``width`` seconds (whole milliseconds; the last one shorter).

    A packet counts in the bin that its time lies in, those at the last time in the first one, as they are the zero of
    the next round. So a round carries the bits of all its packets: the sum of rate x bin is 12,000 times their number.

    Raises:
        InputError: for a trace that is empty or lasts no time, or bins of no whole number of milliseconds.
    """
    bin_ms = Fraction(str(width)) * 1000
    if bin_ms.denominator != 1:
        raise InputError(
            f"got network.trace.bin {width:g} s; expected a whole number of milliseconds, as a mahimahi trace has them"
        )
    end = int(times[-1]) if len(times) else 0
    if end == 0:
        got = "whose last time is 0 ms" if len(times) else "without a line"
        raise InputError(f"got the mahimahi trace {path}, {got}; expected milliseconds up to one above zero")
    bins, counts = np.unique((times % end) // min(int(bin_ms), end), return_counts=True)
    packets = Counter(dict(zip(bins.tolist(), counts.tolist(), strict=True)))
    rates = Rates([], [], end / 1000)
    # rates change where there are packets and after them, however long it is quiet in between
    for number in sorted({0, *packets, *(one + 1 for one in packets)}):
        start = number * int(bin_ms)
        if start >= end:
            break
        width_ms = min(int(bin_ms), end - start)
        rate = packets[number] * PACKET_BITS * 1000 / width_ms
        if not rates.rates or rate != rates.rates[-1]:
            rates.times.append(start / 1000)
            rates.rates.append(rate)
    return rates


def parse_bare_times(text: str) -> npt.NDArray[np.int64] | None:
    """Return the milliseconds of a valid trace made of digits and line feeds only; None for any other text.

    With one line per packet, ten minutes at 100 Mbit/s are five million lines: too many to read as a table.
    """
    if not text[:1].isdigit() or any(part.encode().translate(None, b"0123456789\n") for part in (text[:100], text)):
        return None
    times = np.fromstring(text, np.int64, sep="\n")
    return times if times[-1] < 10**_DIGITS and (times[1:] >= times[:-1]).all() else None


def parse_times(sheet: Sheet) -> npt.NDArray[np.int64]:
    """Return the milliseconds in a table of one column.

    Raises:
        InputError: for a line that is not an integer, or is less than the previous one.
    """
    times: list[int] = []
    for line, cells in enumerate(sheet.rows):
        (text, *more) = cells
        if more or not (text.isascii() and text.isdigit() and len(text) <= _DIGITS):
            got = " ".join(cells)
            raise InputError(
                f"{sheet.where(line)}: got {got!r}; expected a whole number of milliseconds in each line, as in a "
                "mahimahi trace"
            )
        if times and int(text) < times[-1]:
            raise InputError(
                f"{sheet.where(line)}: got {text} ms after {times[-1]}; expected times that do not fall, as in a "
                "mahimahi trace"
            )
        times.append(int(text))
    return np.array(times, np.int64)
