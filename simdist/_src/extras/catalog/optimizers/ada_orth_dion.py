"""Ada-Orth-Dion: Orth-Dion with an adaptive rank (from the authors' blog post on arXiv 2605.16341)."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import Fraction, Tunable
from simdist._src.training.optimizers.base import optimizers
from simdist._src.training.optimizers.low_rank.adaptive_rank import AdaptiveRankOptimizer
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankVariant
from simdist._src.training.optimizers.low_rank.right_factor import RightFactorSettings
from simdist._src.training.optimizers.spectral import Scale
from simdist._src.worker.linalg.orthonormalize import orthonormalize


@optimizers.register("ada_orth_dion")
class AdaOrthDion(RightFactorSettings, AdaptiveRankOptimizer):
    """Orth-Dion with a per-matrix rank that tracks the effective rank (arXiv 2605.16341, blog post).

    Applies to hidden-layer weight matrices. The authors publish only the ingredients: an effective rank computed from
    the existing factors, a moving average, and rounding to multiples of 8. **The formula and its constants are
    unconfirmed.** This class combines :class:`simdist._src.training.optimizers.orth_dion.OrthDion` with the rank
    controller of the authors' AdaDion V1 and V2 (``low_rank/rank_controller.py``), using V2's constants.

    ``right_factor`` accepts every Orth-Dion value except ``exact_svd``.

    Bytes: As ``orth_dion``, at the largest current rank among matrices of the same shape.

    Deviations: The ``ada_orth_dion`` in the authors' repository is a different algorithm: a single-GPU rewrite of V2
    that decays the momentum twice (by the factor mu, then by subtracting 1 - mu times its low-rank approximation) and
    does not fix the signs of its QR.

    Checked against: Only a dense implementation of our own formula
    (``tests/training/optimizers/test_adaptive_rank.py``).

    Attributes:
        error_feedback: formula for the residual update: that of the Orth-Dion ``paper`` or of its authors' ``code``
            (see :class:`simdist._src.training.optimizers.orth_dion.OrthDion`).
        beta: error-feedback coefficient, as in Orth-Dion.
    """

    name: Literal["ada_orth_dion"] = "ada_orth_dion"
    error_feedback: Literal["paper", "code"] = "paper"
    beta: Annotated[Fraction, Tunable(is_decay=True)] = 1.0
    scale: Scale = "none"

    @model_validator(mode="after")
    def _reject_exact_svd(self) -> AdaOrthDion:
        if self.right_factor == "exact_svd":
            raise ValueError(
                "got right_factor exact_svd, which ignores the basis V and so cannot adapt its rank; expected a "
                "factor computed from W: set right_factor=qr_pos, or name=orth_dion for an exact SVD at a fixed rank"
            )
        return self

    def plan(self) -> LowRankVariant:
        return LowRankVariant(self, keep=self.beta if self.error_feedback == "paper" else 1.0, clear=self.beta)

    def start(self, gaussian: Tensor) -> Tensor:
        return orthonormalize(gaussian)
