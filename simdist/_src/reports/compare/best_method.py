"""The grid that shows which training method is fastest, by bandwidth and target loss.

Between the simulated bandwidths, time is interpolated linearly in 1 / bandwidth.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import final_loss, loss_curve
from simdist._src.reports.compare.verdict import TIE
from simdist._src.runs.storage.schemas import Column

#: number of bandwidths and number of target losses in a map
NUM_BANDWIDTHS, NUM_TARGETS = 121, 61
#: the highest target of a map is the best loss after this fraction of training
EARLY_FRACTION = 0.25
#: stands for whichever method is fastest on one site alone
ONE_SITE = "one site alone"


@dataclass(frozen=True)
class TargetMap:
    """The winners over a grid of target losses and bandwidths.

    Attributes:
        rates: bandwidths in bit/s, ascending.
        targets: losses, ascending.
        winners: a method's label, ``ONE_SITE``, or an empty string where there is a tie: [targets, rates].
        undecided: where a method that misses the target is not ruled out: [targets, rates].
    """

    rates: Column
    targets: Column
    winners: Any
    undecided: Any


def build_target_map(comparison: Comparison, targets: Column | None = None) -> TargetMap | None:
    """Decide between the choices by simulated time to reach a loss, over a grid of target losses and bandwidths.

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
    rates = np.geomspace(common[0], common[-1], NUM_BANDWIDTHS)
    winners = np.full((len(targets), len(rates)), "", dtype=object)
    undecided = np.zeros(winners.shape, dtype=bool)
    for row, at_target in enumerate(comparison.vary_target(targets.tolist())):
        if at_target.race.curves:
            ranking = at_target.race.rank(rates)
            names = [ONE_SITE if label in at_target.race.one_site else label for label in ranking.names]
            winners[row] = [names[index] if index != TIE else "" for index in ranking.winner]
            undecided[row] = ranking.is_undecided.any(axis=0)
    return TargetMap(rates, targets, winners, undecided)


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
