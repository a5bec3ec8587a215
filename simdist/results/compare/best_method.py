"""Grids that show which training method is fastest, by bandwidth and target loss or by bandwidth and worker count.

Between the simulated bandwidths, time is interpolated linearly in 1 / bandwidth.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

import numpy as np

from simdist.results.compare.comparison import Comparison
from simdist.results.compare.grouping import identify_runs
from simdist.results.compare.loss_metrics import Target, final_loss, loss_curve
from simdist.results.compare.methods import Method
from simdist.results.compare.one_site import average_one_site
from simdist.results.compare.ranking import Ranking
from simdist.results.compare.stored_labels import modernize_scenario
from simdist.results.compare.timings import collect_timings, interpolate_log_times, rank_on_grid
from simdist.results.io.schemas import Column

#: number of bandwidths and number of target losses in a map
NUM_BANDWIDTHS, NUM_TARGETS = 121, 61
#: the highest target of a map is the best loss after this fraction of training
EARLY_FRACTION = 0.25


@dataclass(frozen=True)
class BandwidthSpan:
    """A bandwidth range (bit/s) and the methods that may be fastest in it.

    ``candidates`` lists those methods; all others are significantly slower than the fastest. ``candidates`` is empty if
    no method reaches the target loss, or if no method is significantly slower.
    """

    low: float
    high: float
    candidates: tuple[str, ...]

    @property
    def method(self) -> str:
        """The single fastest method, or an empty string if there is no significant winner."""
        return self.candidates[0] if len(self.candidates) == 1 else ""


@dataclass(frozen=True)
class TargetMap:
    """A ranking of methods by time to a loss, over a grid of target losses and bandwidths.

    Attributes:
        rates: bandwidths in bit/s, ascending.
        targets: losses, ascending.
        ranking: the ranking, of shape [targets, rates].
    """

    rates: Column
    targets: Column
    ranking: Ranking


@dataclass(frozen=True)
class WorkerMap:
    """Rankings of methods by time to one target loss, for each worker count.

    Attributes:
        target: the target loss.
        rankings: worker count -> (ascending bandwidths in bit/s, ranking of shape [1, rates]).
    """

    target: Target
    rankings: Mapping[int, tuple[Column, Ranking]]


def build_target_map(comparison: Comparison, targets: Column | None = None) -> TargetMap | None:
    """Rank the plotted methods by simulated time to reach a loss, over a grid of target losses and bandwidths.

    Args:
        targets: target losses. By default they range from the lowest loss that a method reaches with every seed to the
            best loss after a quarter of training.

    Returns:
        None if there are fewer than two methods, or fewer than two bandwidths at which all runs were simulated.
    """
    common = comparison.timings.common
    if len(comparison.shown) < 2 or len(common) < 2:
        return None
    if targets is None:
        targets = _default_targets(comparison)
    rates = _bandwidth_grid(common)
    ranking = rank_on_grid(comparison.shown, comparison.timings, targets, rates, comparison.target.curve)
    return TargetMap(rates, targets, ranking)


def _default_targets(comparison: Comparison) -> Column:
    """Return ascending targets, from the lowest loss a method reaches with every seed to an early-training loss."""
    kind = comparison.target.kind
    ends = {method: [final_loss(run, kind) for run in method.averaged_runs] for method in comparison.shown}
    least = min(map(max, ends.values()))
    early = []
    for run in comparison.shown_runs:
        rows, losses = loss_curve(run.steps, kind)
        if len(rows):
            early.append(float(np.interp(EARLY_FRACTION * (len(run.steps["step"]) - 1), rows, losses)))
    highest = max(min(filter(math.isfinite, early), default=-math.inf), comparison.target.loss)
    return np.linspace(least, highest, NUM_TARGETS) if highest > least else np.array([least])


def build_worker_map(comparison: Comparison) -> WorkerMap | None:
    """Rank the methods by time to the target loss, separately for each worker count.

    Returns None unless at least two worker counts each have several methods simulated at several bandwidths. Method
    labels omit the device mesh, so that a method has the same label at every worker count.
    """
    by_workers: dict[int, list[Method]] = {}
    without_mesh = [{**modernize_scenario(method.runs[0].scenario), "mesh": {}} for method in comparison.methods]
    for method, place in zip(comparison.methods, identify_runs(without_mesh), strict=True):
        workers = int(method.runs[0].summary.get("workers", 1))
        by_workers.setdefault(workers, []).append(replace(method, label=place.method))
    target = comparison.target
    rankings = {}
    for workers, methods in sorted(by_workers.items()):
        timed = collect_timings([run for method in methods for run in method.runs])
        if len(methods) > 1 and len(timed.common) > 1 and target.exists:
            rates = _bandwidth_grid(timed.common)
            rankings[workers] = rates, rank_on_grid(methods, timed, np.array([target.loss]), rates, target.curve)
    return WorkerMap(target, rankings) if len(rankings) > 1 else None


def find_bandwidth_spans(rates: Column, ranking: Ranking, row: int) -> list[BandwidthSpan]:
    """Split the bandwidths ``rates`` into ascending ranges within which the same methods may be fastest.

    ``ranking`` has shape [target losses, bandwidths], and ``row`` selects the target loss.
    """
    verdicts = [ranking.at(row, at) for at in range(len(rates))]
    firsts = [
        tuple(name for name in ranking.names if name not in verdict.behind) if verdict and verdict.behind else ()
        for verdict in verdicts
    ]
    ends = [rates[0], *np.sqrt(rates[:-1] * rates[1:]), rates[-1]]
    result, at = [], 0
    for first, group in groupby(firsts):
        width = len(list(group))
        result.append(BandwidthSpan(float(ends[at]), float(ends[at + width]), first))
        at += width
    return result


def _bandwidth_grid(common: Sequence[float]) -> Column:
    return np.geomspace(common[0], common[-1], NUM_BANDWIDTHS)


def find_one_site_region(comparison: Comparison, found: TargetMap) -> Any:
    """Return the mask [targets, rates] of the points of a map at which one site beats every method."""
    kind = comparison.target.curve
    alone = average_one_site(comparison.shown, comparison.alone, found.targets, kind)
    if not alone:
        return np.zeros(found.ranking.leader.shape, dtype=bool)
    logs = [
        interpolate_log_times(one, comparison.timings, found.targets, found.rates, kind) for one in comparison.shown
    ]
    across = np.min([np.mean([*by_seed.values()], axis=0) for by_seed in logs], axis=0)
    return np.min([*alone.values()], axis=0)[:, None] < np.exp(across)
