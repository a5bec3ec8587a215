"""The intervals of an iperf3 test as a bandwidth trace."""

from __future__ import annotations

from itertools import accumulate

from simdist._src.base.errors import InputError
from simdist._src.base.files.iperf3_reader import parse_iperf3


def parse_intervals(text: str, path: str, period: float | None) -> tuple[list[float], list[float], tuple[str, ...]]:
    """Return the start times (s) and goodputs (bit/s) of the first test's intervals, and notes on what was left out.

    Raises:
        InputError: if the test failed or has no intervals, outlasts ``period``, or ends at zero without a period.
    """
    (first, *others), notes = parse_iperf3(text, path)
    if not first.intervals:
        raise InputError(f"got {path}, an iperf3 test without intervals; expected a test with -i above 0")
    # Add up the durations, because the clock restarts after omitted intervals.
    times = [0.0, *accumulate(interval.end - interval.start for interval in first.intervals[:-1])]
    rates = [float(interval.rate) for interval in first.intervals]
    if period is not None and times[-1] >= period:
        raise InputError(
            f"{path}: got an interval at {times[-1]:g} seconds; expected less than network.trace.period {period:g}"
        )
    if rates[-1] == 0 and (period is None or not any(rates)):
        raise InputError(
            f"{path}: got a last interval without traffic, which leaves the links down permanently; expected "
            "network.trace.period, to repeat the test"
        )
    if others:
        notes.append(
            f"{path}: only the first of {len(others) + 1} transfers is used ({first.source} to {first.target})"
        )
    return times, rates, tuple(notes)
