"""The verdicts at every bandwidth, gathered into ranges and crossovers. ``templates/verdict.js`` mirrors this file."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import combinations, groupby, pairwise, product
from typing import NamedTuple

import numpy as np

from simdist._src.reports.compare.fastest_ranges import Crossover, FastestRange
from simdist._src.reports.compare.interpolation import TimeCurve, bound_seconds_below, interpolate_seconds
from simdist._src.reports.compare.margins import Margin, measure_margin
from simdist._src.reports.compare.verdict import Ranking, Uncertainty, Verdict, decide
from simdist._src.runs.replay.bandwidth_curve import find_crossing
from simdist._src.runs.storage.schemas import Column

#: A tie of two winners that spans at most this factor is shown as the interval of their crossover, and not as a range.
MAX_INTERVAL = 3.0
#: A win that spans less than this factor does not interrupt a tie.
MIN_WIN = 1.5
#: While there are more ranges, the narrowest tie joins a neighboring one.
MAX_RANGES = 7


class _Stretch(NamedTuple):
    """The points ``first`` to ``last`` of a grid, and the indices of the choices that lead at any of them."""

    first: int
    last: int
    leaders: frozenset[int]

    @property
    def is_tie(self) -> bool:
        return len(self.leaders) > 1


@dataclass(frozen=True, eq=False)
class Race:
    """The times of several choices by bandwidth.

    Attributes:
        rates: the ascending bandwidths in bit/s at which all choices were simulated.
        curves: the seconds of the choices that reach the target.
        uncertainty: that of the differences of their logarithms; None if the times are exact.
        bounds: the least seconds of the other choices.
        one_site: the choices that run on one site alone.
    """

    rates: Sequence[float]
    curves: Mapping[str, TimeCurve]
    uncertainty: Uncertainty | None = None
    bounds: Mapping[str, TimeCurve] = field(default_factory=dict)
    one_site: Collection[str] = ()

    def select(self, labels: Collection[str]) -> Race:
        """Return the race of some choices."""
        curves = {label: curve for label, curve in self.curves.items() if label in labels}
        bounds = {label: curve for label, curve in self.bounds.items() if label in labels}
        return replace(self, curves=curves, bounds=bounds)

    def rank(self, rates: Sequence[float] | Column) -> Ranking:
        """Decide at any bandwidths. Between the simulated ones, a choice is beaten only if its lower bound is."""
        with np.errstate(divide="ignore"):
            values = {label: np.log(interpolate_seconds(curve, rates)) for label, curve in self.curves.items()}
            curves = {**self.curves, **self.bounds}
            least = {label: np.log(bound_seconds_below(curve, rates)) for label, curve in curves.items()}
        missed = {label: np.full(len(rates), math.inf) for label in self.bounds}
        return decide(values | missed, self.uncertainty, least)

    def decide_at(self, rate: float) -> Verdict | None:
        """Return the verdict at one bandwidth, or None if no choice reaches the target."""
        return self.rank([rate]).at(0) if self.curves else None

    def measure_margin(self, winners: Collection[str], low: float, high: float, scales: bool = True) -> Margin | None:
        """Return :func:`~simdist._src.reports.compare.margins.measure_margin`, or None if it would rest on a bound."""
        if self.uncertainty and any(self.uncertainty.find_bound(*pair) for pair in product(winners, self.curves)):
            return None
        return measure_margin(self.curves, winners, low, high, scales)

    @cached_property
    def grid(self) -> Column:
        """The simulated bandwidths, and all those between them that have two significant digits."""
        low, high = self.rates[0], self.rates[-1]
        powers = np.arange(math.floor(math.log10(low)) - 1, math.ceil(math.log10(high)))
        rounded = np.outer(10.0**powers, np.arange(10, 100)).ravel()
        return np.union1d(rounded[(low < rounded) & (rounded < high)], self.rates)

    @cached_property
    def _ranking(self) -> Ranking:
        return self.rank(self.grid)

    @cached_property
    def crossovers(self) -> list[Crossover]:
        """The ascending bandwidths at which the shortest mean time changes hands.

        There is none between two choices that tie everywhere, or whose ratio is only a bound.
        """
        if len(self.curves) < 2:
            return []
        # Rounding keeps equal times from changing places.
        best = self._ranking.values.round(9).argmin(axis=0)
        changes = [(at, best[at], best[at + 1]) for at in np.flatnonzero(np.diff(best)).tolist()]
        found = (self._bound_crossover(at, *pair) for at, *pair in changes if not self._ranking.find_bound(*pair))
        return [span for span in found if span.low or span.high]

    def _bound_crossover(self, at: int, below: int, above: int) -> Crossover:
        """Return the crossover between the grid's points ``at`` and ``at + 1``, given the indices of two choices."""
        ranking = self._ranking
        grid = self.grid
        before, after = np.exp(ranking.values[below, at : at + 2]) - np.exp(ranking.values[above, at : at + 2])
        rate = float(f"{find_crossing(grid[at], grid[at + 1], before, after):.9g}")
        decided = np.flatnonzero(ranking.beats[below, above] | ranking.beats[above, below])
        first = decided[decided <= at].max(initial=0)
        last = decided[decided > at].min(initial=len(grid) - 1)
        low = float(grid[first]) if ranking.beats[below, above, first] else None
        high = float(grid[last]) if ranking.beats[above, below, last] else None
        gaps = ranking.values[[below, above], first : last + 1] - ranking.least[[above, below], first : last + 1]
        regret = float(gaps.max() + ranking.margins[below, above])
        return Crossover(rate, low, high, ranking.names[below], ranking.names[above], regret)

    @cached_property
    def ranges(self) -> list[FastestRange]:
        """What wins or ties in each range of bandwidth, in ascending order; none if no choice reaches the target."""
        if not self.curves:
            return []
        stretches = self._list_stretches()
        ranges = [self._describe(stretch, stretches) for stretch in stretches]
        for crossover in self.crossovers:
            for at, before in enumerate(ranges):
                following = ranges[at + 1 : at + 3]
                if following and following[0].is_tie and {*following[0].labels} == {crossover.below, crossover.above}:
                    following = following[1:]
                if following and _is_interval(crossover, before, following[0]):
                    ranges[at : ranges.index(following[0]) + 1] = [
                        replace(before, high=crossover.rate, end=crossover),
                        replace(following[0], low=crossover.rate, start=crossover),
                    ]
                    break
        return ranges

    def _list_stretches(self) -> list[_Stretch]:
        """Divide the grid where the leaders change, and join ties that are too many to list."""
        leads = self._ranking.leads
        starts = [0, *(np.flatnonzero((leads[:, 1:] != leads[:, :-1]).any(axis=0)) + 1).tolist(), len(self.grid)]
        stretches = [
            _Stretch(first, end - 1, frozenset(np.flatnonzero(leads[:, first]).tolist()))
            for first, end in pairwise(starts)
        ]

        def measure(stretch: _Stretch) -> float:
            return float(self.grid[stretch.last] / self.grid[stretch.first])

        def rate_join(at: int) -> tuple[float, int]:
            one, other = stretches[at : at + 2]
            return min(measure(one), measure(other)), len(one.leaders ^ other.leaders)

        def can_join(*pair: _Stretch) -> bool:
            """A tie on one site alone stays apart, because the choices across sites may be far slower there."""
            alone = {all(self._ranking.names[index] in self.one_site for index in stretch.leaders) for stretch in pair}
            return all(stretch.is_tie for stretch in pair) and len(alone) == 1

        # Near its margin, a lead can decide only around a simulated bandwidth, where no interpolation adds an error.
        for at in reversed(range(1, len(stretches) - 1)):
            before, brief, *after = stretches[at - 1 : at + 2]
            if after and brief.leaders < before.leaders == after[0].leaders and measure(brief) < MIN_WIN:
                stretches[at - 1 : at + 2] = [before._replace(last=after[0].last)]
        while len(stretches) > MAX_RANGES:
            joins = [at for at, pair in enumerate(pairwise(stretches)) if can_join(*pair)]
            if not joins:
                break
            at = min(joins, key=rate_join)
            one, other = stretches[at : at + 2]
            stretches[at : at + 2] = [_Stretch(one.first, other.last, one.leaders | other.leaders)]
        return stretches

    def _describe(self, stretch: _Stretch, stretches: Sequence[_Stretch]) -> FastestRange:
        """Return a stretch as a range. A tie extends to the points at which its neighbors win."""
        ranking = self._ranking
        first, last = stretch.first, stretch.last
        points = slice(first, last + 1)
        leaders = sorted(sorted(stretch.leaders), key=lambda index: ranking.values[index, points].mean().round(9))
        labels = tuple(ranking.names[index] for index in leaders)
        undecided = tuple(ranking.names[at] for at in np.flatnonzero(ranking.is_undecided[:, points].any(axis=1)))
        regret = 0.0
        if stretch.is_tie:
            first -= any(stretch.last == first - 1 and not stretch.is_tie for stretch in stretches)
            last = min(last + 1, len(self.grid) - 1)
            regret = max(float(ranking.measure_regret(index)[first : last + 1].max()) for index in leaders)
        alone = tuple(label for label in labels if label in self.one_site)
        limits = float(self.grid[first]), float(self.grid[last])
        is_joined = not ranking.leads[leaders, points].all()
        return FastestRange(*limits, labels, alone, None, None, regret, undecided, is_joined)

    def list_doubts(self) -> Iterator[tuple[float, set[str]]]:
        """Yield bandwidths at which a simulation could change the verdict, with the choices to simulate.

        Each is the middle of a stretch that the error of the interpolation leaves in doubt. The widest comes first.
        """
        if len(self.curves) < 2:
            return
        ranking = self.select(self.curves).rank(self.grid)
        hopeful = replace(ranking, values=ranking.least, least=ranking.values)
        in_doubt = (ranking.leads != hopeful.leads).any(axis=0)
        stretches = [[*points] for is_open, points in groupby(range(len(in_doubt)), in_doubt.__getitem__) if is_open]
        for points in sorted(stretches, key=lambda points: self.grid[points[0]] / self.grid[points[-1]]):
            at = points[len(points) // 2]
            leaders = np.flatnonzero(ranking.leads[:, at])
            # An error that is small beside the uncertainty moves a limit by less than that limit is known.
            tolerance = min((ranking.margins[pair] for pair in combinations(leaders, 2)), default=math.inf) / 10
            rough = [index for index in leaders if ranking.values[index, at] - ranking.least[index, at] > tolerance]
            if len(points) > 1 and rough:
                yield float(self.grid[at]), {ranking.names[index] for index in rough}

    def list_rough_crossovers(self) -> Iterator[tuple[float, set[str]]]:
        """Yield the crossovers that the interpolation may misplace within a wide interval, like :meth:`list_doubts`."""
        for crossover in self.crossovers:
            ranking = self.select({crossover.below, crossover.above}).rank([crossover.rate])
            is_rough = (ranking.values - ranking.least)[:, 0] > ranking.margins[0, 1] / 10
            if is_rough.any():
                yield crossover.rate, {ranking.names[index] for index in np.flatnonzero(is_rough)}


def _is_interval(crossover: Crossover, before: FastestRange, after: FastestRange) -> bool:
    """Return whether only a brief tie around a crossover lies between two winners' ranges."""
    return (before.labels, after.labels) == (
        (crossover.below,),
        (crossover.above,),
    ) and before.high <= crossover.rate <= after.low <= MAX_INTERVAL * before.high
