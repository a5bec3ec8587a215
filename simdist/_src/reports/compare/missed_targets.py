"""Methods that miss the target."""

from __future__ import annotations

import math
from itertools import islice
from typing import NamedTuple

import numpy as np

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.methods import find_lowest_losses
from simdist._src.runs.storage.labels import group_by_reason, join_labels, quote_label
from simdist._src.runs.storage.schemas import Column

#: A method misses narrowly if every seed comes within this fraction of the target.
NEAR_MISS = 0.01
_DIVERGED = "diverged"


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
    misses = {}
    for method in comparison.shown:
        gap = best.get(method.label, math.inf) - target.loss
        if 0 < gap <= NEAR_MISS * abs(target.loss):
            misses[method.label] = NearMiss(gap, np.exp(comparison.least_log_times[method.label]))
    return misses


def list_misses(comparison: Comparison) -> dict[str, str]:
    """Return every method that has losses but no time to the target, as label -> ``diverged`` or ``not reached``."""
    rated = (method for method in comparison.shown if not method.lacks_loss(comparison.target.kind))
    reaching = comparison.reaching if comparison.target.exists else ()
    return {
        method.label: _DIVERGED if any(run.diverged for run in method.runs) else "not reached"
        for method in rated
        if method.label not in reaching and (comparison.target.exists or any(run.diverged for run in method.runs))
    }


def describe_misses(comparison: Comparison) -> list[str]:
    """Return clauses that name all of :func:`list_misses`, and the distances of the first two near misses."""
    near = dict(islice(find_near_misses(comparison).items(), 2))
    clauses = [f"{quote_label(label)} ends {miss.text} of the target" for label, miss in near.items()]
    others = {label: reason for label, reason in list_misses(comparison).items() if label not in near}
    for reason, labels in group_by_reason(others).items():
        if reason == _DIVERGED:
            clauses.append(f"{join_labels(labels)} diverged")
        elif comparison.reaching:  # otherwise the conclusion says that no method does
            verb = "does" if len(labels) == 1 else "do"
            every_seed = " with every seed" if comparison.seeds > 1 else ""
            clauses.append(f"{join_labels(labels)} {verb} not reach {'it' if near else 'the target'}{every_seed}")
    return clauses
