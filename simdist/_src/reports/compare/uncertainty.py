"""The uncertainty of the difference between two methods, from their seeds and from where their curves are read.

``analysis/verdicts`` measures the constants, and the coverage of the intervals.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from statistics import NormalDist
from typing import Any

import numpy as np

from simdist._src.reports.compare.confidence_intervals import CONFIDENCE, mean_over_seeds
from simdist._src.reports.compare.loss_metrics import CurveKind, Target, loss_curve, measure_overshoot
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.verdict import Ranking, Uncertainty, decide
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column

#: In the findings, one seed's log ratio of two methods' steps to a loss is this close to its mean in 95% of the cases.
USUAL_STEP_DIFFERENCE = 0.13
#: Likewise, the difference of their final losses, as a fraction of the loss.
USUAL_LOSS_DIFFERENCE = 0.026
#: Likewise, the log ratio of their steps if it is read before a schedule's end, and not from finished runs.
MID_SCHEDULE_ERROR = 0.34


@dataclass(frozen=True, eq=False)
class Readings:
    """One method's values, as numbers or as arrays of one shape.

    Attributes:
        by_seed: each seed's value; infinite if it misses the target.
        training: equal for methods that have the same losses, between which seeds and readings make no difference.
        limits: by seed, the value of the whole run, which a seed that misses the target exceeds.
        is_mid_schedule: whether a value below its limit is read before the learning rate has decayed.
        overshoot: by how much the mean may exceed the truth, because a seed's curve starts below the target.
    """

    by_seed: Mapping[int, Any]
    training: Hashable
    limits: Mapping[int, Any] | None = None
    is_mid_schedule: bool = False
    overshoot: Any = 0.0

    @cached_property
    def mean(self) -> Column:
        return np.asarray(np.mean([*self.by_seed.values()], axis=0))

    @cached_property
    def bounds(self) -> Column:
        """The values in the order of the seeds, with the limit in place of a miss: [seeds, ...]."""
        limits = self.limits or self.by_seed
        return np.array(
            [np.where(value < math.inf, value, limits[seed]) for seed, value in sorted(self.by_seed.items())]
        )

    @cached_property
    def least(self) -> Column:
        """The lower bound of :attr:`mean`."""
        return np.asarray(self.bounds.mean(axis=0))

    @cached_property
    def reading_error(self) -> Column:
        """The error of reading a logarithm in the middle of a schedule. It ends where the whole run would do."""
        if not self.is_mid_schedule:
            return np.zeros_like(self.mean)
        with np.errstate(invalid="ignore"):
            remaining = np.mean([*self.limits.values()], axis=0) - self.least if self.limits else math.inf
        return np.asarray(np.fmin(remaining, MID_SCHEDULE_ERROR))


def read_costs(
    method: Method, logs: Mapping[int, Any], total: Callable[[Run], Any], targets: Any, kind: CurveKind
) -> Readings:
    """Return a method's seconds or bytes to a target as readings.

    Args:
        logs: the logarithms of those costs by seed.
        total: returns the cost of a whole run, in a shape that broadcasts to that of the logarithms.
        targets: the losses, likewise.
    """
    with np.errstate(divide="ignore"):
        # No number of steps would have helped a run that diverged.
        limits = {run.seed: np.log(total(run)) + (math.inf if run.diverged else 0.0) for run in method.runs}
    curves = ((run.seed, *(array.tobytes() for array in loss_curve(run.steps, kind))) for run in method.runs)
    overshoot = np.mean([measure_overshoot(run.steps, targets, kind) for run in method.runs], axis=0)
    return Readings(logs, hash(tuple(curves)), limits, is_read_mid_schedule(method.runs[0]), overshoot)


def is_read_mid_schedule(run: Run) -> bool:
    """Return whether a shorter run would have had other losses than the start of this one, or that is unknown."""
    schedule: Any = run.scenario.get("lr_schedule") or {}
    # Step decay does not depend on the length of the run.
    decays = schedule.get("shape") in ("linear", "cosine") and schedule.get("final", 0) < 1
    return not run.budgets and bool(decays or run.launched or run.imported)


def measure_uncertainty(
    readings: Mapping[str, Readings], usual: float = USUAL_STEP_DIFFERENCE, confidence: float = CONFIDENCE
) -> Uncertainty:
    """Return the uncertainty between each two methods, in the shape of their readings.

    Args:
        usual: the half-width that is assumed for a single seed. Other runs may spread more, so it has no coverage.
        confidence: the coverage of the other half-widths.
    """
    values = [*readings.values()]
    shape = np.shape(values[0].mean) if values else ()
    half_widths = np.zeros((len(values), len(values), *shape))
    overshoots = np.zeros_like(half_widths)
    for (row, one), (column, other) in combinations(enumerate(values), 2):
        half_widths[row, column] = half_widths[column, row] = _measure_pair(one, other, usual, confidence)
        if one.training != other.training:  # equal losses need equally many steps, however many those are
            overshoots[row, column] = other.overshoot
            overshoots[column, row] = one.overshoot
    coverage = confidence if all(len(value.by_seed) > 1 for value in values) else None
    return Uncertainty({label: index for index, label in enumerate(readings)}, half_widths, coverage, overshoots)


def _measure_pair(one: Readings, other: Readings, usual: float, confidence: float) -> Column:
    is_same = one.training == other.training
    with np.errstate(invalid="ignore"):
        if one.by_seed.keys() == other.by_seed.keys():
            spread = _measure_spread(one.bounds - other.bounds, 0.0 if is_same else usual, confidence)
        else:
            spread = np.hypot(*(_measure_spread(readings.bounds, usual, confidence) for readings in (one, other)))
    narrowing = NormalDist().inv_cdf((1 + confidence) / 2) / NormalDist().inv_cdf((1 + CONFIDENCE) / 2)
    reading_error = 0.0 if is_same else narrowing * np.maximum(one.reading_error, other.reading_error)
    return np.asarray(np.hypot(spread, reading_error))


def _measure_spread(by_seed: Column, usual: float, confidence: float) -> Column:
    """Return the half-width of the mean's interval. It is zero where the mean is infinite, which decides by itself."""
    if len(by_seed) == 1:
        return np.full(by_seed.shape[1:], usual)
    return np.asarray(np.nan_to_num(mean_over_seeds(by_seed, confidence).half_width))


def decide_readings(readings: Mapping[str, Readings]) -> Ranking:
    """Decide between methods whose readings are logarithms of single costs."""
    means = {label: reading.mean for label, reading in readings.items()}
    return decide(means, measure_uncertainty(readings), {label: reading.least for label, reading in readings.items()})


def decide_losses(losses: Mapping[str, Mapping[int, float]]) -> Ranking:
    """Decide between methods by their final losses, given label -> seed -> loss, which is infinite if it diverged."""
    readings = {label: Readings(by_seed, tuple(by_seed.items())) for label, by_seed in losses.items()}
    means = {label: float(reading.mean) for label, reading in readings.items()}
    scale = abs(min(filter(math.isfinite, means.values()), default=0.0))
    return decide(means, measure_uncertainty(readings, USUAL_LOSS_DIFFERENCE * scale), resolution=0.0)


def read_target_costs(method: Method, target: Target, column: Callable[[Run], Column]) -> Readings:
    """Return :func:`read_costs` for each run's cumulative ``column`` of seconds or bytes at one target."""
    with np.errstate(divide="ignore"):
        logs = {run.seed: float(np.log(target.find_value(run.steps, column(run)))) for run in method.runs}
    return read_costs(method, logs, lambda run: column(run)[-1], target.loss, target.curve)
