"""The two choices in which Dion-style optimizers differ: how to normalize the right factor, and error feedback."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from simdist.optimizers.low_rank.right_factor import RightFactorSettings


class LowRankVariant(NamedTuple):
    """What distinguishes Dion variants: how the right factor is normalized, and the error-feedback coefficients.

    The new residual is ``keep * (gradient + residual) - clear * (low-rank approximation of that sum)``.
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
