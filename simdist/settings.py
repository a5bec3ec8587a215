"""Validated types for the settings of custom methods."""

from simdist._src.base.settings import (
    Fraction,
    IterationCount,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    Tunable,
)

__all__ = [
    "Fraction",
    "IterationCount",
    "NonNegativeFloat",
    "NonNegativeInt",
    "PositiveFloat",
    "PositiveFraction",
    "PositiveInt",
    "Tunable",
]
