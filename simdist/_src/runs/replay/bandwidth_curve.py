"""Step times at many bandwidths from few simulations.

The time is piecewise linear in 1 / bandwidth: it changes its slope only where another transfer becomes the bottleneck.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping

from simdist._src.runs.storage.schemas import Column

#: Relative difference up to which two times differ only by rounding.
TOLERANCE = 1e-10


def follow_line[Seconds: (float, Column)](
    seconds: Mapping[float, Seconds], low: float, high: float, rate: float
) -> Seconds:
    """Return the time at ``rate`` on the line in 1 / bandwidth through the times at two other bandwidths."""
    share = (1 / rate - 1 / high) / (1 / low - 1 / high)
    return seconds[high] + share * (seconds[low] - seconds[high])


def find_crossing(low: float, high: float, before: float, after: float) -> float:
    """Return the bandwidth at which a difference of two times is zero, given its values at ``low`` and ``high``.

    >>> find_crossing(1.0, 8.0, 4.0, -3.0)
    2.0
    """
    share = min(1.0, max(0.0, before / (before - after)))
    return float(1 / ((1 - share) / low + share / high))


class BandwidthCurve:
    """A function from a bandwidth to a time, which interpolates where the simulated points show a straight line.

    A value is interpolated between its two neighbors if the line through the next two points on one side gives the
    same value. The true time of a convex function lies between these lines.

    Args:
        simulate: returns the time at a bandwidth, or at a multiple of the links' rates.
        known: times that need no simulation.
        tolerance: the relative difference up to which two lines give the same time.
    """

    def __init__(
        self,
        simulate: Callable[[float], float],
        known: Mapping[float, float] | None = None,
        tolerance: float = TOLERANCE,
    ) -> None:
        self._tolerance = tolerance
        self._simulate = simulate
        self._seconds = dict(known or {})
        self._rates = sorted(self._seconds)

    def __call__(self, rate: float) -> float:
        if rate in self._seconds:
            return self._seconds[rate]
        above = bisect_left(self._rates, rate)
        if 0 < above < len(self._rates):
            between = self._follow_line(above - 1, rate)
            sides = [first for first in (above - 2, above) if 0 <= first < len(self._rates) - 1]
            if any(abs(self._follow_line(first, rate) - between) <= self._tolerance * between for first in sides):
                return between
        self._seconds[rate] = self._simulate(rate)
        insort(self._rates, rate)
        return self._seconds[rate]

    def tabulate(self, rates: Iterable[float]) -> dict[float, float]:
        """Return the time at each rate, in ascending order. The ends come first, and then the middles between them."""
        ordered = sorted(rates)
        seconds = {rate: self(rate) for rate in (*ordered[:1], *ordered[-1:])}
        gaps = [(0, len(ordered) - 1)]
        for low, high in gaps:
            if high - low > 1:
                middle = (low + high) // 2
                seconds[ordered[middle]] = self(ordered[middle])
                gaps += (low, middle), (middle, high)
        return dict(sorted(seconds.items()))

    def _follow_line(self, first: int, rate: float) -> float:
        """Return the time at ``rate`` on the line through the simulated points ``first`` and ``first + 1``."""
        return follow_line(self._seconds, self._rates[first], self._rates[first + 1], rate)
