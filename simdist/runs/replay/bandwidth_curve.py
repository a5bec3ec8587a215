"""Step times at many bandwidths from few simulations.

The time is piecewise linear in 1 / bandwidth: it changes its slope only where another transfer becomes the bottleneck.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping

#: Relative difference up to which two times differ only by rounding.
TOLERANCE = 1e-10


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
        low, high = self._rates[first : first + 2]
        share = (1 / rate - 1 / high) / (1 / low - 1 / high)
        return self._seconds[high] + share * (self._seconds[low] - self._seconds[high])
