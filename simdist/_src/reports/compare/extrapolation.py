"""Token multipliers at another size than that of their study, and the error of that step.

``analysis/toy`` fits the constants to published runs, and measures the coverage of the intervals.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from itertools import combinations
from statistics import NormalDist
from typing import Any, NamedTuple

import numpy as np

from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.uncertainty import Readings, measure_uncertainty
from simdist._src.reports.compare.verdict import Uncertainty

#: The coverage of every interval at real size. The published runs are too few to check a higher one.
COVERAGE = 0.8
QUANTILE = NormalDist().inv_cdf((1 + COVERAGE) / 2)


class Extrapolation(NamedTuple):
    """How the logarithm of two methods' ratio of tokens changes with the model's size.

    The errors are standard deviations for a model that is e times as large. Their variances add up along the way.

    Attributes:
        onset: the number of parameters up to which the logarithm stays the same.
        exponent: beyond that, the logarithm is proportional to the parameters to the power of minus this.
        optimizer_error: applies if the optimizers differ.
        exchange_error: applies if the schedules or compressors differ, or their settings.
        relative_error: a fraction of the measured logarithm.
    """

    onset: float
    exponent: float
    optimizer_error: float
    exchange_error: float
    relative_error: float

    def find_power(self, measured: Any, real: Any) -> Any:
        """Return the power to which a multiplier is raised between two numbers of parameters."""
        return np.minimum(1, (np.maximum(measured, self.onset) / real) ** self.exponent)

    def find_variance(self, optimizers_differ: Any, exchanges_differ: Any, difference: Any) -> Any:
        """Return the variance of a measured ``difference`` of logarithms for a model that is e times as large."""
        return (
            optimizers_differ * self.optimizer_error**2
            + exchanges_differ * self.exchange_error**2
            + (self.relative_error * difference) ** 2
        )


FITTED = Extrapolation(onset=2e7, exponent=0.2, optimizer_error=0.071, exchange_error=0.054, relative_error=0.274)


def find_power(multiplier: TokenMultiplier, parameters: int | None) -> float:
    """Return the power that carries a multiplier to a number of parameters. It is 1 if either size is unknown."""
    if not (multiplier.parameters and parameters):
        return 1.0
    return float(FITTED.find_power(multiplier.parameters, parameters))


def extrapolate(multiplier: TokenMultiplier, parameters: int | None) -> TokenMultiplier:
    """Return the multiplier that is expected at a number of parameters."""
    power = find_power(multiplier, parameters)
    return replace(
        multiplier,
        value=multiplier.value**power,
        by_seed={seed: value**power for seed, value in multiplier.by_seed.items()},
        limit=multiplier.limit and multiplier.limit**power,
        overshoot=multiplier.overshoot * power,
    )


def measure_uncertainty_at_size(
    multipliers: Mapping[str, TokenMultiplier], parameters: int, smaller: Mapping[str, TokenMultiplier] = {}
) -> Uncertainty:
    """Return the uncertainty of extrapolated multipliers, from their seeds and from the step to ``parameters``.

    Args:
        multipliers: the measured ones by method, with the baseline. One that the user gave counts as exact.
        smaller: those of a smaller model. Methods that have drifted apart since then, faster than published ones do,
            keep that larger error.
    """
    readings = {method: _read(extrapolate(multiplier, parameters)) for method, multiplier in multipliers.items()}
    noise = measure_uncertainty(readings, confidence=COVERAGE)
    baseline = next(multiplier for multiplier in multipliers.values() if multiplier.is_baseline)
    if baseline.parameters in (None, parameters):
        return noise
    measured = {method: multiplier if multiplier.parameters else baseline for method, multiplier in multipliers.items()}
    variances = np.zeros_like(noise.half_widths)
    for first, second in combinations(measured, 2):
        if readings[first].training == readings[second].training:  # they are one method, at any size
            continue
        one = measured[first]
        other = measured[second]
        difference = math.log(one.shown / other.shown)
        variance = FITTED.find_variance(
            one.kind.optimizer != other.kind.optimizer, one.kind.exchange != other.kind.exchange, difference
        )
        if first in smaller and second in smaller:
            expected = [extrapolate(smaller[method], baseline.parameters).shown for method in (first, second)]
            drift = abs(difference - math.log(expected[0] / expected[1])) - noise.between(first, second)
            variance = max(variance, max(drift, 0.0) ** 2 / _measure_distance(smaller[first], baseline.parameters))
        row = noise.indices[first]
        column = noise.indices[second]
        variances[row, column] = variances[column, row] = variance
    step = QUANTILE * np.sqrt(variances * _measure_distance(baseline, parameters))
    return replace(noise, half_widths=np.hypot(noise.half_widths, step), coverage=COVERAGE)


def _measure_distance(multiplier: TokenMultiplier, parameters: int | None) -> float:
    assert multiplier.parameters
    assert parameters
    return abs(math.log(parameters / multiplier.parameters))


def _read(multiplier: TokenMultiplier) -> Readings:
    """Return the logarithms of a multiplier by seed. Those that the user gave count as exact."""
    if not multiplier.by_seed:
        return Readings({0: 0.0}, None)
    logs = {seed: math.log(value) for seed, value in multiplier.by_seed.items()}
    limits = dict.fromkeys(logs, math.log(multiplier.shown)) if multiplier.bound == "lower" else None
    return Readings(logs, tuple(logs.items()), limits, multiplier.source == "curves", multiplier.overshoot)
