"""Times between simulated bandwidths.

Time is piecewise linear and convex in 1 / bandwidth: it bends where computation stops hiding a transfer, or another
link becomes the bottleneck. It therefore lies below the line through two neighboring points, and above the extensions
of the lines on either side.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import numpy as np

from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.runs.replay.bandwidth_curve import follow_line
from simdist._src.runs.storage.schemas import Column

#: bandwidth in bit/s -> simulated seconds
TimeCurve: TypeAlias = Mapping[float, float]
#: The most bandwidths that are added to a curve.
MAX_ADDED_RATES = 16
#: A curve's error is evaluated at so many bandwidths per decade.
_RATES_PER_DECADE = 250


def interpolate_seconds(curve: TimeCurve, rates: Sequence[float] | Column) -> Column:
    """Return the seconds at ``rates``, interpolated linearly in 1 / bandwidth.

    >>> interpolate_seconds({1.0: 9.0, 8.0: 2.0}, [2.0]).tolist()
    [5.0]
    """
    return np.asarray(np.interp(1 / np.asarray(rates), *_invert(curve)))


def find_neighbors(rates: Sequence[float], rate: float) -> Sequence[float]:
    """Return ``rate`` if it is among the ascending ``rates``, and otherwise the nearest on each side that has one."""
    above = bisect(rates, rate)
    return [rate] if rate in rates else rates[max(0, above - 1) : above + 1]


def interpolate_columns(ends: Mapping[float, Column], rate: float) -> Column:
    """Return the times at a bandwidth, linear in 1 / bandwidth between those of its neighbors in ``ends``."""
    near = find_neighbors(sorted(ends), rate)
    return follow_line(ends, near[0], near[1], rate) if near[1:] else ends[near[0]]


def bound_seconds_below(curve: TimeCurve, rates: Sequence[float] | Column) -> Column:
    """Return the least seconds at ``rates`` that agree with a curve. They are exact at its own rates.

    >>> bound_seconds_below({1.0: 9.0, 8.0: 2.0}, [2.0]).tolist()
    [4.5]
    >>> bound_seconds_below({1.0: 9.0, 4.0: 3.0, 8.0: 2.0}, [2.0]).tolist()
    [5.0]
    >>> bound_seconds_below({1.0: 9.0, 2.0: 8.0, 4.0: 6.0, 8.0: 2.0}, [2.0]).tolist()
    [8.0]
    """
    if len(curve) == 1:
        return interpolate_seconds(curve, rates)
    knots, seconds = _invert(curve)
    x = 1 / np.asarray(rates)
    # Beyond the ends: a slower link never saves time, and half the bandwidth at most doubles it.
    slopes = np.array([0.0, *(np.diff(seconds) / np.diff(knots)), seconds[-1] / knots[-1]])
    right = np.clip(np.searchsorted(knots, x), 1, len(knots) - 1)
    from_left = seconds[right - 1] + slopes[right - 1] * (x - knots[right - 1])
    from_right = seconds[right] + slopes[right + 1] * (x - knots[right])
    between = np.interp(x, knots, seconds)
    # Where the points are not convex, as under a trace, their disagreement stands for the error.
    bound = between - np.minimum(abs(between - from_left), abs(between - from_right)) * ~np.isin(x, knots)
    return np.asarray(np.maximum(bound, np.minimum(seconds[right - 1], seconds[right])))


def refine_curve(curve: TimeCurve, simulate: Callable[[float], float]) -> dict[float, float]:
    """Return an ascending curve with further points, between which no error is large enough to decide a winner.

    Each is simulated where the curve is furthest above its lower bound, which is where it may bend. That locates the
    crossovers with all other such curves, however they are scaled.

    >>> [*refine_curve({1.0: 9.0, 2.0: 4.5, 8.0: 3.0, 16.0: 3.0}, lambda rate: max(3.0, 9 / rate))]
    [1.0, 2.0, 2.99, 8.0, 16.0]
    """
    refined = dict(curve)
    low = min(curve)
    high = max(curve)
    spaced = np.geomspace(low, high, math.ceil(_RATES_PER_DECADE * math.log10(high / low)))
    rates = np.array([rate for exact in spaced if low < (rate := float(f"{exact:.3g}")) < high])
    for _ in range(MAX_ADDED_RATES if len(rates) else 0):
        errors = interpolate_seconds(refined, rates) / bound_seconds_below(refined, rates) - 1
        if errors.max() < RESOLUTION:
            break
        rate = float(rates[errors.argmax()])
        refined[rate] = simulate(rate)
    return dict(sorted(refined.items()))


def _invert(curve: TimeCurve) -> tuple[Column, Column]:
    """Return the ascending values of 1 / bandwidth, and the seconds at each."""
    rates = sorted(curve, reverse=True)
    return 1 / np.array(rates), np.array([curve[rate] for rate in rates])
