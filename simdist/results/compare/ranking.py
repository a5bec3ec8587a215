"""Who is ahead where, by how much, and whether that holds for other seeds, too.

Methods are compared in pairs, seed by seed. One wins where the interval of its difference to every other excludes zero;
else it is undecided, whoever is ahead. Intervals hold for each place by itself, not for all places of a map at once.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from typing import Any

import numpy as np

from simdist.results.compare.confidence_intervals import Interval, over_first, paired
from simdist.results.io.schemas import Column


@dataclass(frozen=True)
class Verdict:
    """Who has the least of something.

    Attributes:
        ahead: with the least mean.
        second: with the next; empty where there is no other.
        lead: of the second over the first, paired by seed.
        level: all others whose difference may be none; empty: ``ahead`` wins.
        behind: all others; none of them is first.
    """

    ahead: str
    second: str
    lead: Interval[float]
    level: tuple[str, ...]
    behind: tuple[str, ...]

    @property
    def winner(self) -> str:
        """Who wins; empty: undecided."""
        return "" if self.level else self.ahead


@dataclass(frozen=True)
class Ranking:
    """Verdicts over a grid of any shape.

    Attributes:
        names: of the methods.
        ahead: index [...] of the least mean; -1: nobody has any.
        second: index [...] of the next; -1: there is none.
        lead: of the second over the first.
        level: whether [names, ...] a method may be as good as the first.
    """

    names: Sequence[str]
    ahead: Any
    second: Any
    lead: Interval[Column]
    level: Any

    @property
    def decided(self) -> Any:
        """Where [...] somebody wins."""
        return (self.ahead >= 0) & ~self.level.any(axis=0)

    def at(self, *place: int) -> Verdict | None:
        """Return what holds at a place of the grid; None: nobody has a value there."""
        if self.ahead[place] < 0:
            return None
        ahead, second = self.names[self.ahead[place]], int(self.second[place])
        level = tuple(name for name, one in zip(self.names, self.level, strict=True) if one[place])
        behind = tuple(name for name in self.names if name not in (ahead, *level))
        lead = Interval(float(self.lead.mean[place]), float(self.lead.half[place]), self.lead.count)
        return Verdict(ahead, self.names[second] if second >= 0 else "", lead, level, behind)


def rank(values: Mapping[str, Mapping[int, Any]], losses: Mapping[str, Mapping[int, float]] | None = None) -> Ranking:
    """Compare methods.

    Args:
        values: method -> seed -> array [...], the less the better; infinity: this seed never gets there, and counts as
            no less than the greatest value of its method.
        losses: method -> seed -> final loss. Who does not get there in some seed, or in any, is beaten by who does in
            each only where the difference of their final losses excludes zero, too; None: in any case.
    """
    names = list(values)
    means = np.stack([over_first(np.stack(list(one.values()))).mean for one in values.values()])
    order = np.argsort(means, axis=0, kind="stable")
    ahead = np.where(np.isinf(np.take_along_axis(means, order[:1], 0)[0]), -1, order[0])
    shape = ahead.shape
    second = np.full(shape, -1) if len(names) == 1 else np.where(ahead < 0, -1, order[1])
    level = np.zeros((len(names), *shape), dtype=bool)
    lead, half, count = np.full(shape, np.nan), np.full(shape, np.nan), 0
    for first, other in combinations(range(len(names)), 2):
        for one, two in ((first, other), (other, first)):
            difference, beaten = against(names[two], names[one], values, losses)
            here = ahead == one
            level[two] |= here & ~beaten
            lead = np.where(here & (second == two), difference.mean, lead)
            half = np.where(here & (second == two), difference.half, half)
            count = max(count, difference.count)
    return Ranking(names, ahead, second, Interval(lead, half, count), level)


def against(
    other: str, one: str, values: Mapping[str, Mapping[int, Any]], losses: Mapping[str, Mapping[int, float]] | None
) -> tuple[Interval[Column], Any]:
    """Return ``other - one`` over their common seeds, and whether [...] that is surely above zero."""
    seeds = [seed for seed in values[one] if seed in values[other]]
    shape = np.shape(next(iter(values[one].values())))
    if not seeds:
        return Interval(np.full(shape, np.nan), np.full(shape, np.nan), 0), np.zeros(shape, dtype=bool)
    mine, theirs = (np.stack([values[name][seed] for seed in seeds]) for name in (one, other))
    with np.errstate(invalid="ignore"):
        difference = over_first(theirs - mine)
        beaten = difference.low > 0
        missed = np.isinf(theirs)
        at_least = np.where(missed, np.where(missed, -np.inf, theirs).max(axis=0), theirs)
        later = over_first(at_least - mine).low > 0
    if len(seeds) > 1 and (losses is None or _ends_higher(losses.get(other, {}), losses.get(one, {}))):
        beaten = beaten | (missed.all(axis=0) & np.isfinite(mine).all(axis=0))
        if losses is None or {*seeds} <= {*losses.get(other, {})}:  # who was interrupted may yet be early
            beaten = beaten | later
    return difference, beaten


def _ends_higher(other: Mapping[int, float], one: Mapping[int, float]) -> bool:
    """Whether the final losses of ``other`` are surely above those of ``one``; infinity: it diverged."""
    return all(map(math.isinf, other.values())) or bool(paired(other, one).low > 0)


# --- along one line of bandwidths --------------------------------------------------------------------------------


@dataclass(frozen=True)
class Region:
    """A span of bandwidths (bit/s) in which ``label`` needs the fewest seconds."""

    low: float
    high: float
    label: str


def fastest(seconds: Mapping[str, Mapping[float, float]]) -> list[Region]:
    """Split the bandwidths that all methods share into regions by who is fastest on average, ascending.

    Times are joined by straight lines in (log bandwidth, log seconds); where one line leaves off being lowest is a
    cross-over. Equal times change nothing: the former winner (at the start: the first named) stays.

    >>> fastest({"a": {1e6: 1.0, 1e8: 1.0}, "b": {1e6: 10.0, 1e8: 0.1}})
    [Region(low=1000000.0, high=10000000.0, label='a'), Region(low=10000000.0, high=100000000.0, label='b')]
    """
    if not seconds:
        return []
    rates = sorted(set.intersection(*(set(times) for times in seconds.values())))
    heights = {label: [math.log(times[rate]) for rate in rates] for label, times in seconds.items()}
    regions: list[Region] = []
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
            level = [label for label, value in height.items() if value <= best + 1e-9]
            winner = regions[-1].label if regions and regions[-1].label in level else level[0]
            if regions and regions[-1].label == winner:
                regions[-1] = Region(regions[-1].low, _between(low, high, right), winner)
            else:
                regions.append(Region(_between(low, high, left), _between(low, high, right), winner))
    return regions


def crossovers(seconds: Mapping[str, Mapping[float, float]]) -> list[tuple[float, str, str]]:
    """Return (bandwidth, fastest below it, fastest above it) wherever the fastest changes, ascending."""
    return [(after.low, before.label, after.label) for before, after in pairwise(fastest(seconds))]


def _between(low: float, high: float, share: float) -> float:
    # Rounded, so that a cross-over on a power of ten does not read 9999999.999; far finer than any claim.
    return float(f"{math.exp(math.log(low) + share * (math.log(high) - math.log(low))):.9g}")
