"""The settings in which variants of the Dion optimizer differ."""

from __future__ import annotations

from typing import NamedTuple

from simdist._src.training.optimizers.low_rank.right_factor import RightFactorSettings


class LowRankVariant(NamedTuple):
    """What distinguishes variants of Dion, which all approximate M = gradient + error-feedback residual as ``W U^T``.

    ``right`` selects how W is normalized. The two scalars define the next residual, ``keep * M - clear * W U^T``.
    """

    right: RightFactorSettings
    keep: float
    clear: float
