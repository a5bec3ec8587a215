"""The best method over a range of bandwidths: for each target loss, and for each number of workers.

Between two bandwidths that runs were timed at, log seconds are taken as linear in log bandwidth.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

import numpy as np

from simdist.compat.labels import modernize_scenario
from simdist.results.compare.comparison import Comparison
from simdist.results.compare.grouping import places
from simdist.results.compare.loss_metrics import LossKind, Target, choose_target, final_loss, loss_curve
from simdist.results.compare.methods import Method
from simdist.results.compare.ranking import Ranking, rank
from simdist.results.compare.timings import Timings, log_seconds, timings
from simdist.results.io.schemas import Column

#: bandwidths and targets of a map
ACROSS, DOWN = 121, 61
#: a map begins at the loss that the best method has after this share of training
EARLY = 0.25


@dataclass(frozen=True)
class Span:
    """Bandwidths (bit/s) and who may be first there, in their order; all others are surely behind.

    ``first`` is empty where nobody gets to the loss, or nobody is surely behind.
    """

    low: float
    high: float
    first: tuple[str, ...]

    @property
    def method(self) -> str:
        """Who wins; empty: undecided."""
        return self.first[0] if len(self.first) == 1 else ""


@dataclass(frozen=True)
class TargetMap:
    """Who is first to which loss under which bandwidth.

    Attributes:
        rates: bandwidths in bit/s, ascending.
        targets: losses, ascending.
        ranking: over [targets, rates].
    """

    rates: Column
    targets: Column
    ranking: Ranking


@dataclass(frozen=True)
class WorkerMap:
    """Who is first to a loss, for several numbers of workers.

    Attributes:
        target: the loss.
        rankings: number of workers -> bandwidths in bit/s, ascending, and the ranking over [1, rates].
    """

    target: Target
    rankings: Mapping[int, tuple[Column, Ranking]]


def target_map(comparison: Comparison, targets: Column | None = None) -> TargetMap | None:
    """Return who is first to which loss; None: there are too few methods or bandwidths.

    Args:
        targets: losses; None: from that after a quarter of training to the least that a method reaches with every seed.
    """
    common = comparison.timed.common
    if len(comparison.shown) < 2 or len(common) < 2:
        return None
    if targets is None:
        targets = _worth_asking(comparison)
    rates = _between(common)
    return TargetMap(
        rates, targets, _ranked(comparison.shown, comparison.timed, targets, rates, comparison.target.kind)
    )


def _worth_asking(comparison: Comparison) -> Column:
    """Return losses, ascending, from the least that a method reaches with every seed to that of early training."""
    kind = comparison.target.kind
    ends = {method: [final_loss(run, kind) for run in method.curves] for method in comparison.shown}
    least = min(map(max, ends.values()))
    early = []
    for run in comparison.drawn:
        rows, losses = loss_curve(run.steps, kind)
        if len(rows):
            early.append(float(np.interp(EARLY * (len(run.steps["step"]) - 1), rows, losses)))
    highest = max(min(filter(math.isfinite, early), default=-math.inf), comparison.target.loss)
    return np.linspace(least, highest, DOWN) if highest > least else np.array([least])


def worker_map(comparison: Comparison) -> WorkerMap | None:
    """Return who is first to the target for each number of workers; None: there is only one.

    Methods are called here by what they are beside their mesh.
    """
    members: dict[int, list[Method]] = {}
    without = [{**modernize_scenario(method.runs[0].scenario), "mesh": {}} for method in comparison.methods]
    for method, place in zip(comparison.methods, places(without), strict=True):
        workers = int(method.runs[0].summary.get("workers", 1))
        members.setdefault(workers, []).append(replace(method, label=place.method))
    target = comparison.target
    if not target.by_hand:  # figures may leave out some of these methods
        target = choose_target([run for method in comparison.methods for run in method.runs])
    found = {}
    for workers, methods in sorted(members.items()):
        timed = timings([run for method in methods for run in method.runs])
        if len(methods) > 1 and len(timed.common) > 1 and target.exists:
            rates = _between(timed.common)
            found[workers] = rates, _ranked(methods, timed, np.array([target.loss]), rates, target.kind)
    return WorkerMap(target, found) if len(found) > 1 else None


def spans(rates: Column, ranking: Ranking, row: int) -> list[Span]:
    """Return who may be first along one row of a map, from the lowest bandwidth to the highest."""
    verdicts = [ranking.at(row, at) for at in range(len(rates))]
    firsts = [
        tuple(name for name in ranking.names if name not in verdict.behind) if verdict and verdict.behind else ()
        for verdict in verdicts
    ]
    ends = [rates[0], *np.sqrt(rates[:-1] * rates[1:]), rates[-1]]
    found, at = [], 0
    for first, group in groupby(firsts):
        width = len(list(group))
        found.append(Span(float(ends[at]), float(ends[at + width]), first))
        at += width
    return found


def _between(common: Sequence[float]) -> Column:
    return np.geomspace(common[0], common[-1], ACROSS)


def _ranked(methods: Sequence[Method], timed: Timings, targets: Column, rates: Column, kind: LossKind) -> Ranking:
    times = log_seconds(methods, targets, [timed.under(rate) for rate in timed.common], kind)
    knots, at = np.log(timed.common), np.log(rates)
    finer = {
        label: {seed: _interpolated(one, knots, at) for seed, one in by_seed.items()}
        for label, by_seed in times.items()
    }
    return rank(finer, {method.label: method.settings[0].losses for method in methods})


def _interpolated(values: Column, knots: Column, at: Column) -> Column:
    """Return values [rows, at] between those at the knots [rows, knots]; what is infinite stays so."""
    right = np.clip(np.searchsorted(knots, at), 1, len(knots) - 1)
    share = (at - knots[right - 1]) / (knots[right] - knots[right - 1])
    low, high = values[:, right - 1], values[:, right]
    with np.errstate(invalid="ignore"):
        return np.where(np.isinf(low) | np.isinf(high), np.inf, low + share * (high - low))
