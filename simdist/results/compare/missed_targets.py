"""Methods that end just short of the target."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from simdist.results.compare.comparison import Comparison
from simdist.results.compare.methods import find_lowest_losses
from simdist.results.io.schemas import Column

#: A method misses narrowly if every seed comes within this fraction of the target.
NEAR_MISS = 0.01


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
    best = find_lowest_losses(comparison.shown, target.curve)
    networks = comparison.data.timed_networks
    misses = {}
    for method in comparison.shown:
        gap = best.get(method.label, math.inf) - target.loss
        if 0 < gap <= NEAR_MISS * abs(target.loss):
            whole = [[one[run]["simulated_seconds"][-1] for _, one in networks] for run in method.runs]
            logs = np.minimum([*comparison.network_log_times[method.label].values()], np.log(whole))
            misses[method.label] = NearMiss(gap, np.exp(logs.mean(axis=0)))
    return misses
