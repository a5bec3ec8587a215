"""Dion (arXiv 2504.05295; microsoft/dion): low-rank orthonormal updates with decoupled momentum."""

from __future__ import annotations

from typing import ClassVar, Literal

from torch import Tensor

from simdist._src.training.optimizers.base import Decay, optimizers
from simdist._src.training.optimizers.low_rank.power_iteration import LeftSide, LowRankOptimizer, LowRankVariant
from simdist._src.training.optimizers.low_rank.right_factor import RightFactorSettings
from simdist._src.training.optimizers.spectral import Scale


@optimizers.register("dion")
class Dion(LowRankOptimizer):
    """Dion: low-rank updates from one warm-started power iteration, with decoupled momentum (arXiv 2504.05295).

    Applies to hidden-layer weight matrices X (m x n). Let ``B = M + G`` be the momentum plus the gradient, with the
    low-rank approximation ``W U^T`` (see ``low_rank/power_iteration.py``): ``M <- B - (1-mu) W U^T``; ``X <- (1 - lr
    wd) X - lr sqrt(m/n) colnorm(W) U^T``. This equals Orth-Dion with ``right_factor: colnorm``, ``error_feedback:
    code`` and beta = 1 - mu. The power iteration's basis starts as an unnormalized Gaussian.

    Without sharding, the factor on the longer side (the rows of a square matrix) is orthonormalized, as in
    microsoft/dion. Its columns have max(m, n) elements and are all-gathered from the workers that compute them even
    when replicas exchange gradients. Set ``left_side: columns`` to get the same result on every mesh.

    Bytes: At rank r, ``2 (F-1)/F n r`` elements and ``2 (F-1)/F r`` scalars over F shards. If ``(m + n) r < m n``, R
    replicas average the factors in place of the gradient, which takes ``2 (R-1)/R (m + n) r / F`` elements. That adds
    ``(F-1)/F^2 n r`` elements over the shards if F does not divide the number of matrices of this shape.

    Deviations: Set ``rank`` or ``rank_fraction``; microsoft/dion defaults to full rank. It orthonormalizes with
    ``left_factor: rcqr``. The default here, a batched Cholesky QR, gives the same update.
    ``average_buffers_every`` and ``cleared: own`` limit the drift between the replicas' momentum buffers; they are not
    part of the published algorithm.

    Checked against: Recorded outputs of microsoft/dion 0a059a4 on one worker, two replicas and two shards
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        mu: fraction of the momentum's low-rank approximation that stays in the momentum after each step.
    """

    right: ClassVar[RightFactorSettings] = RightFactorSettings(right_factor="colnorm")

    name: Literal["dion"] = "dion"
    mu: Decay = 0.95
    scale: Scale = "spectral"
    left_side: LeftSide = "longer"

    def plan(self) -> LowRankVariant:
        return LowRankVariant(self.right, keep=1.0, clear=1.0 - self.mu)

    def start(self, gaussian: Tensor) -> Tensor:
        return gaussian
