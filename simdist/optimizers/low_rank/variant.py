"""The settings in which variants of the Dion optimizer differ, and their update of the error-feedback residual."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from simdist.optimizers.low_rank.right_factor import RightFactorSettings


class LowRankVariant(NamedTuple):
    """What distinguishes variants of Dion, which all approximate M = gradient + error-feedback residual as ``W U^T``.

    ``right`` selects how W is normalized. The two scalars define the next residual, ``keep * M - clear * W U^T``.
    """

    right: RightFactorSettings
    keep: float
    clear: float

    def compute_residual(self, gathered: Tensor, captured: Tensor) -> Tensor:
        """Return the next error-feedback residual, ``self.keep * gathered - self.clear * captured``.

        ``gathered`` is the gradient plus the old residual, and ``captured`` is its low-rank approximation.
        """
        cleared = self.clear * captured
        if self.keep == 1:
            return gathered - cleared
        # Subtract in place to save memory: if replicas exchange factors, each has its own full-size copy.
        kept = self.keep * gathered
        return torch.sub(kept, cleared, out=kept)

    def overwrite_residual(self, gathered: Tensor, captured: Tensor) -> Tensor:
        """Return the error-feedback residual ``self.keep * gathered - self.clear * captured``, overwriting both inputs.

        ``gathered`` is the gradient plus the old residual, and ``captured`` is its low-rank approximation.
        """
        kept = gathered if self.keep == 1 else gathered.mul_(self.keep)
        return kept.sub_(captured if self.clear == 1 else captured.mul_(self.clear))
