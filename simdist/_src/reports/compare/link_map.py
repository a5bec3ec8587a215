"""The times of a comparison's methods at any bandwidth and latency. ``templates/link.js`` mirrors this file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np

from simdist._src.reports.compare.interpolation import TimeCurve, bound_seconds_below, interpolate_seconds
from simdist._src.reports.compare.link_surface import ACCURACY, Patch, Span, build_terms, interpolate_times
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.verdict import Ranking, decide
from simdist._src.runs.storage.schemas import Column

#: The bandwidths in bit/s and the one-way latencies in seconds that a reader may ask for, and those that a map shows.
RATES = (1e5, 1e12)
LATENCIES = (0.0, 1.0)
DRAWN_LATENCIES = (1e-4, 0.3)


class MethodTimes(NamedTuple):
    """One method's fitted times, which outputs read through :func:`extend_curve`.

    A patch's first two are the mean seconds of a step and of its compute.

    Attributes:
        parts: the patches of each kind of step, whose times add up.
        targets: by target loss, the indices of each seed's time to it. A target that a seed misses is absent.
        curve: the indices of the times of its loss curve's points.
        paid: likewise, of the times at which a worker can hold those points' models.
    """

    parts: Sequence[Sequence[Patch]]
    targets: Mapping[float, Sequence[int]]
    curve: Sequence[int]
    paid: Sequence[int]

    def interpolate(self, loss: float, rates: float | Column, latencies: float | Column) -> Column:
        """Return the seconds to a target, as a geometric mean over seeds; NaN where unknown."""
        return self._average(self.targets[loss], rates, latencies)

    def interpolate_step(self, rates: float | Column, latencies: float | Column) -> Column:
        """Return the mean seconds of a step; NaN where unknown."""
        return self._average([0], rates, latencies)

    def _average(self, indices: Sequence[int], rates: float | Column, latencies: float | Column) -> Column:
        terms = build_terms(rates, latencies)
        times = np.sum([interpolate_times(patches, terms, indices) for patches in self.parts], axis=0)
        return np.asarray(np.exp(np.log(times).mean(axis=-1)))


class LinkMap(NamedTuple):
    """The times of all shown methods.

    Attributes:
        rates, latencies: the links that are covered, in bit/s and one-way seconds.
        drawn_rates, drawn_latencies: those that a map shows.
        latency: the one-way latency of the comparison's other times.
        route_links: the one-way latency divided by ``network.latency``; None if that differs between methods.
        note: sentences on the settings that methods get for these times.
    """

    methods: Mapping[str, MethodTimes]
    rates: Span
    latencies: Span
    drawn_rates: Span
    drawn_latencies: Span
    latency: float
    route_links: float | None
    note: str


def find_smooth_latencies(patches: Iterable[Patch], latency: float) -> Span:
    """Return the latencies around one between which no time jumps, as it does where the default TCP window begins."""
    spans = [span for patch in patches if (span := patch.latencies)[0] <= latency <= span[1]]
    return max((near for near, _ in spans), default=latency), min((far for _, far in spans), default=latency)


def extend_curve(
    curve: TimeCurve, own: float, smooth: Span, fitted: Column, rates: Column, latencies: Column
) -> tuple[Column, Column]:
    """Return the seconds on any links, and those that follow from the curve's lower bound; NaN where unknown.

    No chain of operations changes by a larger factor than its bandwidth or its latency, so a simulated curve bounds the
    times on all other links. A fitted time is clamped to those bounds. The result is the curve on its own links, is
    continuous there, and rises wherever the curve and the fit do.

    Args:
        curve: the simulated times at the latency ``own``.
        smooth: the latencies that the curve bounds; see :func:`find_smooth_latencies`.
        fitted: the patches' times on the links.
    """
    nearest = np.clip(rates, min(curve), max(curve))
    seconds = interpolate_seconds(curve, nearest)
    with np.errstate(divide="ignore", invalid="ignore"):
        delay = np.where(latencies == own, 1, latencies / own)
    delay = np.select([latencies < smooth[0], latencies > smooth[1]], [0, np.inf], delay)
    low = np.minimum(np.minimum(1, nearest / rates), delay)
    high = np.maximum(np.maximum(1, nearest / rates), delay)
    clamped = np.where(low == high, seconds, np.clip(fitted, low * seconds, high * seconds))
    return clamped, clamped * bound_seconds_below(curve, nearest) / seconds


def rank_links(race: Race, links: LinkMap, loss: float, rates: Column, latencies: Column) -> Ranking:
    """Decide between the choices of a race to ``loss`` on any links, whose arrays broadcast to the grid's shape.

    A value is NaN where the time is unknown. The bound of a method that misses the target scales with its step time.
    """
    shape = np.broadcast_shapes(rates.shape, latencies.shape)
    values = {}
    least = {}
    for label, curve in {**race.curves, **race.bounds}.items():
        if label in race.one_site:
            values[label] = np.full(shape, np.log(min(curve.values())))
            continue
        times = links.methods[label]
        if label in race.curves:
            fitted = times.interpolate(loss, rates, latencies)
        else:
            steps = curve[min(curve)] / times.interpolate_step(min(curve), links.latency)
            fitted = steps * times.interpolate_step(rates, latencies)
        smooth = find_smooth_latencies(chain(*times.parts), links.latency)
        seconds, least[label] = np.log(extend_curve(curve, links.latency, smooth, fitted, rates, latencies))
        values[label] = seconds if label in race.curves else np.full(shape, np.inf)
    return decide(values, race.uncertainty, least, ACCURACY)
