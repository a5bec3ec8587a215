"""How clearly a range of bandwidth is won: the winner's lead, and the saving in bytes that would overturn it."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist._src.reports.compare.one_site import find_break_even
from simdist._src.runs.storage.labels import quote_label

#: bandwidths at which a range is examined, besides the simulated ones
_SAMPLES = 50


class Margin(NamedTuple):
    """A winner's margin over a range of bandwidth.

    Attributes:
        lead: the largest ratio within the range of the next best time, that of ``runner_up``, to the winner's.
        challenger: the rival that needs the smallest saving in bytes to win the whole range. None if no saving suffices
            that the simulated bandwidths can show.
        byte_factor: how many times fewer bytes it would have to send over the slow links, at the same losses.
    """

    lead: float
    runner_up: str
    challenger: str | None = None
    byte_factor: float | None = None

    def describe(self, is_range: bool = True) -> str:
        """Return the lead and the saving as clauses."""
        lead = f"{'up to ' * is_range}{format_factor(self.lead)} as fast as {quote_label(self.runner_up)}"
        if self.challenger is None or self.byte_factor is None:
            return lead
        who = "which" if self.challenger == self.runner_up else quote_label(self.challenger)
        separator = "," if self.challenger == self.runner_up else ";"
        return f"{lead}{separator} {who} would win with {format_factor(self.byte_factor)} fewer bytes"


def measure_margin(
    curves: Mapping[str, TimeCurve], winners: Collection[str], low: float, high: float, scales: bool = True
) -> Margin | None:
    """Return the margin of the fastest of the tied ``winners`` from ``low`` to ``high`` bit/s; None without a rival.

    Sending k times fewer bytes takes as long as sending all of them over a link that is k times as fast, so a rival's
    own curve tells which saving it needs.

    Args:
        scales: whether the curves' bandwidth scales all slow links, as a saving in bytes does.
    """
    rivals = {label: curve for label, curve in curves.items() if label not in winners}
    if not rivals:
        return None
    known = (rate for curve in curves.values() for rate in curve if low < rate < high)
    rates = np.array([*np.geomspace(low, high, _SAMPLES), *known])
    best = np.min([interpolate_seconds(curves[label], rates) for label in winners], axis=0)
    ratios = np.array([interpolate_seconds(curve, rates) / best for curve in rivals.values()])
    widest = ratios.min(axis=0).argmax()
    margin = Margin(float(ratios[:, widest].min()), [*rivals][ratios[:, widest].argmin()])
    factors = {}
    for label, curve in rivals.items() if scales else ():
        seconds = np.array([*curve.values()])
        needed = [find_break_even([*curve], seconds, time) for time in best]
        factors[label] = max(needed / rates)
    challenger = min(factors, key=factors.__getitem__, default=None)
    if challenger is None or math.isinf(factors[challenger]):
        return margin
    return margin._replace(challenger=challenger, byte_factor=float(factors[challenger]))


def export_margin(margin: Margin | None) -> dict[str, Any]:
    """Return the fields of a margin as plain data, which are all None without one."""
    return margin._asdict() if margin else dict.fromkeys(Margin._fields)


def export_range(fastest: FastestRange, margin: Margin | None) -> dict[str, Any]:
    """Return a range of bandwidth, its winner or tie, and their margin as plain data."""
    return {
        "from": fastest.low,
        "to": fastest.high,
        "methods": [*fastest.labels],
        "from_bounds": [fastest.start.low, fastest.start.high] if fastest.start else None,
        "tie_cost": math.expm1(fastest.regret) if fastest.is_tie else None,
        "undecided": [*fastest.undecided],
        **export_margin(margin),
    }


def format_factor(factor: float) -> str:
    """Format a ratio with two digits, or three if it would read as 1.

    >>> format_factor(1.034), format_factor(2.46), format_factor(1234.0)
    ('1.03×', '2.5×', '1,200×')
    """
    return f"{float(f'{factor:.{3 if factor < 1.1 else 2}g}'):,g}×"
