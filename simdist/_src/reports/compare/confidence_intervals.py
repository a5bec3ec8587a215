"""Confidence intervals for means over seeds.

They are two-sided 95% Student's t intervals and need at least two values. Rounding differences between processors or
engines also perturb runs and contribute to the spread.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from simdist._src.runs.storage.schemas import Column

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Interval[Number: (float, Column)]:
    """A mean with its confidence interval; scalar or elementwise over arrays.

    Attributes:
        mean: the sample mean.
        half_width: half-width of the interval; NaN for fewer than two values.
        count: the number of values.
    """

    mean: Number
    half_width: Number
    count: int

    @property
    def low(self) -> Number:
        return self.mean - self.half_width

    @property
    def high(self) -> Number:
        return self.mean + self.half_width


def mean_interval(values: Sequence[float]) -> Interval[float]:
    """Return the mean of ``values`` with its confidence interval; the mean is NaN if there are no values.

    >>> mean_interval([1.0, 2.0, 3.0])
    Interval(mean=2.0, half_width=2.48..., count=3)
    """
    if not len(values):
        return Interval(math.nan, math.nan, 0)
    if len(values) == 1:  # the page formats thousands of these
        return Interval(float(values[0]), math.nan, 1)
    result = mean_over_seeds(np.asarray(values, dtype=np.float64))
    return Interval(float(result.mean), float(result.half_width), result.count)


def mean_over_seeds(values: Any, confidence: float = CONFIDENCE) -> Interval[Column]:
    """Return the mean and confidence interval over the first axis of an array of shape [seeds, ...]."""
    count = len(values)
    with np.errstate(invalid="ignore"):
        mean = np.mean(values, axis=0)
        if count == 1:
            return Interval(mean, np.full_like(mean, np.nan), count)
        spread = np.std(values, axis=0, ddof=1)
    from scipy.special import stdtrit  # imported lazily: takes about 0.2 s

    return Interval(mean, stdtrit(count - 1, (1 + confidence) / 2) * spread / math.sqrt(count), count)
