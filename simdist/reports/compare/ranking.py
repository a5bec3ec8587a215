"""Ranking of methods, with significance tests paired by seed.

A method wins if the confidence interval of its difference from every other method excludes zero. Otherwise it may lead
on average, but there is no winner. Intervals are pointwise: they are not corrected for multiple comparisons across a
grid.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise, permutations
from typing import Any

import numpy as np

from simdist.reports.compare.confidence_intervals import Interval, mean_over_seeds, paired_difference
from simdist.storage.schemas import Column


@dataclass(frozen=True)
class Verdict:
    """The outcome of ranking methods by one metric, where lower is better.

    Attributes:
        leader: the method with the lowest mean.
        runner_up: the method with the second-lowest mean; empty if there is only one method.
        lead: the runner-up's value minus the leader's, paired by seed.
        tied: the methods that are not significantly worse than ``leader``.
        behind: the methods that are significantly worse than ``leader``.
    """

    leader: str
    runner_up: str
    lead: Interval[float]
    tied: tuple[str, ...]
    behind: tuple[str, ...]

    @property
    def winner(self) -> str:
        """The method that is significantly better than all others, or an empty string."""
        return "" if self.tied else self.leader


@dataclass(frozen=True)
class Ranking:
    """A ranking of methods at every point of a grid of any shape [...].

    Attributes:
        names: the method labels.
        leader: index of the method with the lowest mean, shape [...]; -1 where all means are infinite.
        runner_up: index of the runner-up, shape [...]; -1 where there is none.
        lead: the runner-up's value minus the leader's, paired by seed.
        tied: mask of the other methods that are not significantly worse than the leader, shape [names, ...].
    """

    names: Sequence[str]
    leader: Any
    runner_up: Any
    lead: Interval[Column]
    tied: Any

    @property
    def tested(self) -> bool:
        """Whether any two methods share enough seeds for a significance test."""
        return self.lead.count > 1

    @property
    def significant(self) -> Any:
        """Mask [...] of the grid points at which one method is significantly better than all others."""
        return (self.leader >= 0) & ~self.tied.any(axis=0)

    def select_row(self, row: int) -> Ranking:
        """Return the ranking at one index of the grid's first axis."""
        lead = Interval(self.lead.mean[row], self.lead.half_width[row], self.lead.count)
        return Ranking(self.names, self.leader[row], self.runner_up[row], lead, self.tied[:, row])

    def at(self, *place: int) -> Verdict | None:
        """Return the verdict at one grid point, or None if no method has a finite mean there."""
        if self.leader[place] < 0:
            return None
        ahead, second = self.names[self.leader[place]], int(self.runner_up[place])
        level = tuple(name for name, one in zip(self.names, self.tied, strict=True) if one[place])
        behind = tuple(name for name in self.names if name not in (ahead, *level))
        lead = Interval(float(self.lead.mean[place]), float(self.lead.half_width[place]), self.lead.count)
        return Verdict(ahead, self.names[second] if second >= 0 else "", lead, level, behind)


def rank_methods(
    values: Mapping[str, Mapping[int, Any]], losses: Mapping[str, Mapping[int, float]] | None = None
) -> Ranking:
    """Rank methods by their mean over seeds and test each lead for significance.

    Args:
        values: method -> seed -> cost of reaching a target loss, as arrays of one common shape; lower is better.
            Infinity means that the seed never reached it; the significance test then uses the method's largest finite
            value as a lower bound.
        losses: method -> seed -> final loss. If given, a method that misses the target with any seed is significantly
            worse than one that always reaches it only if its final loss is significantly higher too.
    """
    names = list(values)
    means = np.stack([mean_over_seeds(np.stack(list(one.values()))).mean for one in values.values()])
    order = np.argsort(means, axis=0, kind="stable")
    ahead = np.where(np.isinf(np.take_along_axis(means, order[:1], 0)[0]), -1, order[0])
    shape = ahead.shape
    second = np.full(shape, -1) if len(names) == 1 else np.where(ahead < 0, -1, order[1])
    level = np.zeros((len(names), *shape), dtype=bool)
    lead, half, count = np.full(shape, np.nan), np.full(shape, np.nan), 0
    for one, two in permutations(range(len(names)), 2):
        difference, beaten = compare_pair(names[two], names[one], values, losses)
        here = ahead == one
        level[two] |= here & ~beaten
        lead = np.where(here & (second == two), difference.mean, lead)
        half = np.where(here & (second == two), difference.half_width, half)
        count = max(count, difference.count)
    return Ranking(names, ahead, second, Interval(lead, half, count), level)


def compare_pair(
    other: str, one: str, values: Mapping[str, Mapping[int, Any]], losses: Mapping[str, Mapping[int, float]] | None
) -> tuple[Interval[Column], Any]:
    """Return method ``other`` minus method ``one``, paired by seed, and a mask of where ``other`` is worse.

    The mask is true only for significant differences. See :func:`rank_methods` for ``values`` and ``losses``.
    """
    seeds = [seed for seed in values[one] if seed in values[other]]
    shape = np.shape(next(iter(values[one].values())))
    if not seeds:
        return Interval(np.full(shape, np.nan), np.full(shape, np.nan), 0), np.zeros(shape, dtype=bool)
    one_values, other_values = (np.stack([values[name][seed] for seed in seeds]) for name in (one, other))
    with np.errstate(invalid="ignore"):
        difference = mean_over_seeds(other_values - one_values)
        beaten = difference.low > 0
        missed = np.isinf(other_values)
        at_least = np.where(missed, np.where(missed, -np.inf, other_values).max(axis=0), other_values)
        later = mean_over_seeds(at_least - one_values).low > 0
    if len(seeds) > 1 and (losses is None or _ends_higher(losses.get(other, {}), losses.get(one, {}))):
        beaten = beaten | (missed.all(axis=0) & np.isfinite(one_values).all(axis=0))
        # an interrupted run could still reach the target early
        if losses is None or {*seeds} <= {*losses.get(other, {})}:
            beaten = beaten | later
    return difference, beaten


def _ends_higher(other: Mapping[int, float], one: Mapping[int, float]) -> bool:
    """Return whether ``other`` diverged with every seed or has significantly higher final losses than ``one``."""
    return all(map(math.isinf, other.values())) or bool(paired_difference(other, one).low > 0)


# --- crossover bandwidths ------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class FastestRegion:
    """A bandwidth range (bit/s) in which the method ``label`` is fastest."""

    low: float
    high: float
    label: str


def find_fastest_regions(seconds: Mapping[str, Mapping[float, float]]) -> list[FastestRegion]:
    """Split the bandwidths that all methods share into ascending regions by the fastest method.

    Time is interpolated linearly in 1 / bandwidth. In a tie, the previous region's method (initially the first one
    listed) stays the fastest.

    >>> regions = find_fastest_regions({"a": {1e6: 1.0, 1e8: 1.0}, "b": {1e6: 10.0, 1e8: 0.1}})
    >>> [(region.label, region.low, region.high) for region in regions]
    [('a', 1000000.0, 10000000.0), ('b', 10000000.0, 100000000.0)]
    """
    if not seconds:
        return []
    rates = sorted(set.intersection(*(set(times) for times in seconds.values())))
    heights = {label: [times[rate] for rate in rates] for label, times in seconds.items()}
    regions: list[FastestRegion] = []
    for at, (low, high) in enumerate(pairwise(rates)):
        cuts = {0.0, 1.0}
        for one, other in combinations(heights.values(), 2):
            start, end = one[at] - other[at], one[at + 1] - other[at + 1]
            if start * end < 0:
                cuts.add(start / (start - end))
        for left, right in pairwise(sorted(cuts)):
            middle = (left + right) / 2
            height = {label: line[at] + middle * (line[at + 1] - line[at]) for label, line in heights.items()}
            best = min(height.values())
            tied = [label for label, value in height.items() if value <= best * (1 + 1e-9)]
            winner = regions[-1].label if regions and regions[-1].label in tied else tied[0]
            begin = regions.pop().low if regions and regions[-1].label == winner else _locate_rate(low, high, left)
            regions.append(FastestRegion(begin, _locate_rate(low, high, right), winner))
    return regions


def find_crossovers(seconds: Mapping[str, Mapping[float, float]]) -> list[tuple[float, str, str]]:
    """Return each bandwidth at which the fastest method changes, as ascending (bandwidth, method below, above)."""
    return [(after.low, before.label, after.label) for before, after in pairwise(find_fastest_regions(seconds))]


def _locate_rate(low: float, high: float, share: float) -> float:
    # Round so that a crossover at a power of ten does not print as 9999999.999.
    return float(f"{1 / ((1 - share) / low + share / high):.9g}")
