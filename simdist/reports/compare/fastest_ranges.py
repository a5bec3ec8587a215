"""What is fastest in each range of bandwidth. The conclusion, the charts and the JSON output all show these ranges."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np

from simdist.reports.compare.interpolation import TimeCurve, bound_seconds_below, interpolate_seconds
from simdist.reports.compare.ranking import FastestRegion, Verdict, find_fastest_regions
from simdist.reports.summary_tables.base import TIE_TOLERANCE
from simdist.storage.labels import join_labels, rate_label

#: A crossover is printed with two digits if its bounds are within this factor of each other.
_PRECISION = 1.03
#: points at which the bounds of a crossover are sought, on each side of it
_SAMPLES = 300
#: A range whose limits are within this factor is a sliver.
_SLIVER = 1.1


@dataclass(frozen=True)
class Crossover:
    """An interpolated bandwidth at which the fastest choice changes, and the bounds of the true one, in bit/s."""

    rate: float
    low: float
    high: float

    @property
    def is_precise(self) -> bool:
        return self.high <= _PRECISION * self.low

    @property
    def text(self) -> str:
        """The bandwidth, marked as approximate unless two digits hold."""
        if self.is_precise:
            return round_rate(self.rate)
        digits = 1 if self.low <= float(f"{self.rate:.1g}") <= self.high else 2
        return f"about {round_rate(self.rate, digits)}"


@dataclass(frozen=True)
class FastestRange:
    """A range of bandwidth in bit/s, and what reaches the target first in it.

    Attributes:
        labels: the fastest method, and those that tie with it throughout.
        is_one_site: whether that is the one-site reference.
        start, end: the crossovers at ``low`` and ``high``; None at the ends of the simulated bandwidths.
        rivals: the methods that are significantly slower at no simulated bandwidth of the range.
        undecided: the simulated bandwidths at which the lead is not significant. Both are empty with one seed.
    """

    low: float
    high: float
    labels: tuple[str, ...]
    is_one_site: bool
    start: Crossover | None = None
    end: Crossover | None = None
    rivals: tuple[str, ...] = ()
    undecided: tuple[float, ...] = ()

    @property
    def span(self) -> str:
        """The range as text, such as ``10 Mbit/s to 300 Mbit/s``."""
        low = self.start.text if self.start else rate_label(self.low)
        high = self.end.text if self.end else rate_label(self.high)
        return f"{low} to {high}"

    @property
    def names(self) -> list[str]:
        """Labels for a chart, which shows the first that fits."""
        if self.is_one_site:
            return [self.labels[0], "one site"]
        return [join_labels([*self.labels, *self.rivals], "or", 3)]


def find_fastest_ranges(methods: Mapping[str, TimeCurve], alone: Mapping[str, TimeCurve]) -> list[FastestRange]:
    """Return the ranges in ascending order, or none for fewer than two choices.

    Args:
        methods: the times to the target of the methods that reach it, at several bandwidths.
        alone: the same for the one-site reference, if there is one. It wins a tie.
    """
    curves = {**alone, **methods}
    if len(curves) < 2:
        return []
    rates = sorted({rate for curve in curves.values() for rate in curve})
    seconds = {label: dict(zip(rates, interpolate_seconds(one, rates), strict=True)) for label, one in curves.items()}
    regions = _drop_slivers(seconds)
    wide = [one for one in regions if round_rate(one.low) != round_rate(one.high)] or regions[:1]
    edges = [rates[0], *(one.low for one in wide[1:]), rates[-1]]
    ranges: list[FastestRange] = []
    for region, (low, high) in zip(wide, pairwise(edges), strict=True):
        is_one_site = region.label not in methods
        inside = [low, high, *(rate for rate in rates if low < rate < high)]
        ties = [] if is_one_site else _list_ties(methods, region.label, inside)
        current = FastestRange(low, high, (region.label, *ties), is_one_site)
        if not ranges:
            ranges.append(current)
        elif {*ranges[-1].labels} == {*current.labels}:
            ranges[-1] = replace(ranges[-1], high=high)
        else:
            crossover = _bound_crossover(curves[ranges[-1].labels[0]], curves[region.label], low)
            ranges[-1] = replace(ranges[-1], end=crossover)
            ranges.append(replace(current, start=crossover))
    return ranges


def _drop_slivers(curves: Mapping[str, TimeCurve]) -> list[FastestRegion]:
    """Return the fastest regions, without a choice that only ties with its neighbors just where they cross."""
    regions = find_fastest_regions(curves)
    labels = [region.label for region in regions]
    for region in regions[1:-1]:
        if region.high < _SLIVER * region.low and labels.count(region.label) == 1:
            others = {label: curve for label, curve in curves.items() if label != region.label}
            rates = np.geomspace(region.low, region.high, _SAMPLES)
            best = np.min([interpolate_seconds(curve, rates) for curve in others.values()], axis=0)
            if (best < (1 + TIE_TOLERANCE) * interpolate_seconds(curves[region.label], rates)).all():
                return _drop_slivers(others)
    return regions


def describe_imprecision(ranges: Sequence[FastestRange]) -> list[str]:
    """Return a sentence with the bounds of the approximate crossovers, if there are any."""
    rough = [one.start for one in ranges if one.start and not one.start.is_precise]
    bounds = ", and one ".join(f"between {round_rate(one.low, 3)} and {round_rate(one.high, 3)}" for one in rough)
    return [f"A crossover lies {bounds}; retime there to narrow it down."] if rough else []


def round_rate(rate: float, digits: int = 2) -> str:
    """Format a bandwidth in bit/s with few significant digits."""
    return rate_label(float(f"{rate:.{digits}g}"))


def _list_ties(curves: Mapping[str, TimeCurve], leader: str, rates: Sequence[float]) -> list[str]:
    limit = (1 + TIE_TOLERANCE) * interpolate_seconds(curves[leader], rates)
    return [one for one in curves if one != leader and (interpolate_seconds(curves[one], rates) < limit).all()]


def _bound_crossover(below: TimeCurve, above: TimeCurve, rate: float) -> Crossover:
    """Move away from ``rate`` in each direction until the curve that is faster there is certainly so."""
    known = below.keys() & above.keys()
    previous = max(one for one in known if one <= rate)
    following = min(one for one in known if one >= rate)
    bounds = []
    for faster, slower, end in ((below, above, previous), (above, below, following)):
        rates = rate * (end / rate) ** (np.linspace(0, 1, _SAMPLES) ** 2)
        certain = rates[interpolate_seconds(faster, rates) <= bound_seconds_below(slower, rates)]
        bounds.append(float(certain[0]) if len(certain) else end)
    return Crossover(rate, *bounds)


def add_significance(
    fastest: FastestRange, rates: Sequence[float], rank: Callable[[float], Verdict | None], labels: Sequence[str]
) -> FastestRange:
    """Return a range with its rivals.

    Args:
        rates: the simulated bandwidths. A range without any is tested in its middle.
        rank: returns the ranking of the methods ``labels`` at a bandwidth.
    """
    if fastest.is_one_site:
        return fastest
    inside = [rate for rate in rates if fastest.low <= rate <= fastest.high] or [(fastest.low * fastest.high) ** 0.5]
    tied = {rate: {one.leader, *one.tied} - {*fastest.labels} for rate in inside if (one := rank(rate))}
    rivals = [label for label in labels if all(label in others for others in tied.values())]
    return replace(fastest, rivals=tuple(rivals), undecided=tuple(rate for rate, others in tied.items() if others))
