"""Means over seeds with their intervals, and differences paired by seed.

A seed fixes start, data and order, so that two methods are compared seed by seed. Intervals are Student's, 95 %, two
sided; one value has none. Rounding alone (another processor or engine) moves runs as well, and is part of the spread.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np

from simdist.results.io.schemas import Column

Number = TypeVar("Number", float, Column)

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Interval(Generic[Number]):
    """A mean, of numbers or of columns.

    Attributes:
        mean: over the values.
        half: half of the interval's width; NaN where there are fewer than two values.
        count: how many values there are.
    """

    mean: Number
    half: Number
    count: int

    @property
    def low(self) -> Number:
        """The interval's lower end."""
        return self.mean - self.half

    @property
    def high(self) -> Number:
        """The interval's upper end."""
        return self.mean + self.half


def interval(values: Sequence[float]) -> Interval[float]:
    """Return the mean of some numbers with its interval; NaN for none.

    >>> interval([1.0, 2.0, 3.0])
    Interval(mean=2.0, half=2.48..., count=3)
    """
    if not len(values):
        return Interval(math.nan, math.nan, 0)
    found = over_first(np.asarray(values, dtype=np.float64))
    return Interval(float(found.mean), float(found.half), found.count)


def over_first(values: Any) -> Interval[Column]:
    """Return the means of an array [seeds, ...] over its first axis."""
    count = len(values)
    with np.errstate(invalid="ignore"):
        mean = np.mean(values, axis=0)
        spread = np.std(values, axis=0, ddof=1) if count > 1 else np.full_like(mean, np.nan)
    return Interval(mean, quantile(count - 1) * spread / math.sqrt(count), count)


def quantile(freedom: Any) -> Any:
    """Return by how many standard errors an interval reaches beyond its mean, for some degrees of freedom."""
    from scipy.special import stdtrit  # a fifth of a second

    return stdtrit(np.maximum(freedom, 1), (1 + CONFIDENCE) / 2)


def paired(one: Mapping[int, float], other: Mapping[int, float]) -> Interval[float]:
    """Return the mean of ``one - other`` over the seeds that both have.

    >>> paired({0: 1.0, 1: 2.0, 2: 9.0}, {0: 0.5, 1: 1.5}).mean
    0.5
    """
    return interval([one[seed] - other[seed] for seed in one if seed in other])
