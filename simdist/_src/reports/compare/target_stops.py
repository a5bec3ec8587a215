"""The targets among which the reader of a report can choose."""

from __future__ import annotations

import math

import numpy as np

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import loss_curve, round_target_up

#: the most evenly spaced targets
MAX_GRID_STOPS = 50
#: the grid ends at the best loss after this fraction of training, unless the report's target is easier
_EARLY_FRACTION = 0.1


def choose_target_stops(comparison: Comparison) -> list[float]:
    """Return values of the target's curve, ascending in the unit of its loss or metric; empty if times do not compare.

    They are the comparison's own target, the best value that each method reaches with every seed, and round values
    from the best of those to an early one.
    """
    target = comparison.target
    if not (target.exists and comparison.has_simulated_time) or comparison.lacks_losses:
        return []
    best, early = {}, []
    for run in comparison.shown_runs:
        rows, losses = loss_curve(run.steps, target.curve)
        finite = np.isfinite(losses)
        best[run] = float(losses[finite].min(initial=math.inf))
        if finite.any():
            early.append(float(np.interp(_EARLY_FRACTION * rows[-1], rows[finite], losses[finite])))
    ends = [max(best[run] for run in method.runs) for method in comparison.shown]
    stops = {round_target_up(end) for end in ends if math.isfinite(end)}
    if stops:
        stops |= _space_evenly(min(stops), max(min(early), target.loss))
    others = [stop for stop in stops if stop != float(f"{target.loss:.4g}")]
    return sorted([target.loss, *others], reverse=bool(target.metric and target.metric.sign < 0))


def _space_evenly(low: float, high: float) -> set[float]:
    """Return round values from ``low`` to ``high``, on a log scale if they span more than a decade."""
    if high <= low:
        return set()
    if 0 < 10 * low < high:
        return {float(f"{value:.2g}") for value in np.geomspace(low, high, MAX_GRID_STOPS)[1:]}
    least = (high - low) / MAX_GRID_STOPS
    power = 10.0 ** math.floor(math.log10(least))
    step = next(digit * power for digit in (1, 2, 5, 10) if digit * power >= least)
    return {float(f"{index * step:.4g}") for index in range(math.ceil(low / step), math.floor(high / step) + 1)}
