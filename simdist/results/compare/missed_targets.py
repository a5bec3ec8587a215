"""Methods that miss the target: by how much, and which loss would compare them all."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from simdist.results.compare.comparison import Comparison
from simdist.results.compare.loss_metrics import loss_curve
from simdist.results.compare.target_stops import round_target_up
from simdist.results.io.schemas import Column

#: A method misses narrowly if every seed comes within this fraction of the target.
NEAR_MISS = 0.01
SHARED_TARGET_RULE = "the lowest that the methods share"


class NearMiss(NamedTuple):
    """A method that ends just short of the target.

    Attributes:
        gap: the distance of its worst seed, in the target's unit.
        seconds: a lower bound on its time to the target, in which a seed that misses counts its whole run: [networks].
    """

    gap: float
    seconds: Column

    @property
    def text(self) -> str:
        return f"{self.gap:.2g} short"


def find_near_misses(comparison: Comparison) -> dict[str, NearMiss]:
    """Return the near misses by method."""
    target = comparison.target
    if not (target.exists and comparison.has_simulated_time):
        return {}
    best = _find_best_losses(comparison)
    misses = {}
    for method in comparison.shown:
        gap = best.get(method.label, math.inf) - target.loss
        if 0 < gap <= NEAR_MISS * abs(target.loss):
            whole = [[one[run]["simulated_seconds"][-1] for _, one in comparison.timed_networks] for run in method.runs]
            logs = np.minimum([*comparison.network_log_times[method.label].values()], np.log(whole))
            misses[method.label] = NearMiss(gap, np.exp(logs.mean(axis=0)))
    return misses


def find_shared_loss(comparison: Comparison) -> float | None:
    """Return the lowest loss of all methods that finished and improved, if one of them misses the default target."""
    target = comparison.target
    if target.by_hand or not (target.exists and comparison.has_simulated_time):
        return None
    highest = max(_find_best_losses(comparison).values(), default=-math.inf)
    return round_target_up(highest) if highest > target.loss else None


def compare_at_shared_loss(comparison: Comparison) -> Comparison | None:
    """Return the comparison at the shared loss, if only one method or a minority reaches the default target."""
    loss = find_shared_loss(comparison)
    if loss is None or len(comparison.reaching) >= max(2, len(_find_best_losses(comparison)) / 2):
        return None
    return replace(comparison, target=replace(comparison.target, loss=loss, rule=SHARED_TARGET_RULE))


def _find_best_losses(comparison: Comparison) -> dict[str, float]:
    """Return the lowest loss that each method reaches with every seed, if all its seeds finished and improved."""
    best = {}
    for method in comparison.shown:
        curves = [loss_curve(run.steps, comparison.target.curve)[1] for run in method.runs]
        finished = all(run.finished and not run.diverged for run in method.runs)
        if finished and all(len(one) == 1 or (len(one) and one[-1] < one[0]) for one in curves):
            best[method.label] = max(float(np.nanmin(one)) for one in curves)
    return best
