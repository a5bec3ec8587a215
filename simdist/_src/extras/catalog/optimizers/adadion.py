"""AdaDion V1 and V2: Dion with an adaptive rank (from code by the authors of arXiv 2605.16341).

Sources: ansschh/structdion ``torchtitan/.../ortho_matrix/ada_dion/adadion.py`` (V1) and ansschh/adadion-cifar
``benchmark/adadion_v2/adadion_v2.py`` (V2). See ``low_rank/rank_controller.py`` for the controller settings and
``low_rank/adaptive_rank.py`` for the communication volume. Weight decay defaults to 0, as everywhere in simdist; V2's
code uses 0.1.
"""

from __future__ import annotations

from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveFraction, PositiveInt
from simdist._src.training.optimizers.base import Decay, optimizers
from simdist._src.training.optimizers.low_rank.adaptive_rank import AdaptiveRankOptimizer
from simdist._src.training.optimizers.low_rank.power_iteration import LeftSide, LowRankVariant
from simdist._src.training.optimizers.low_rank.right_factor import RightFactorSettings
from simdist._src.training.optimizers.spectral import Scale

#: Dion's right factor: column normalization.
COLNORM_SETTINGS = RightFactorSettings(right_factor="colnorm")


class _AdaDion(AdaptiveRankOptimizer):
    """Base class for AdaDion V1 and V2: Dion's step at the rank chosen by the controller.

    Attributes:
        mu: fraction of the momentum's low-rank approximation that stays in the momentum after each step.
    """

    mu: Decay = 0.95

    right: ClassVar[RightFactorSettings] = COLNORM_SETTINGS

    def plan(self) -> LowRankVariant:
        return LowRankVariant(self.right, keep=1.0, clear=1.0 - self.mu)


@optimizers.register("adadion_v1")
class AdaDionV1(_AdaDion):
    """Dion with a per-matrix rank set by effective rank and approximation error (structdion code, V1).

    Applies to hidden-layer weight matrices. The rank starts at 64 and is capped at 256, both clamped to the matrix
    size. The power iteration's basis starts with unit-norm columns.

    Paper: None; the code is by the authors of arXiv 2605.16341.

    Bytes: As ``adadion_v2``. Measuring the error (``quality_control``) all-reduces two more scalars per matrix.

    Deviations: V1's Gram regularizer of 1e-6 is omitted. Without sharding, the factor on the shorter side is
    orthonormalized, as in V1. With sharding it is the factor on the column side, whereas V1 uses the sharded rows of
    wide matrices. V1 samples its random basis per worker; simdist uses one RNG stream for all meshes.

    Checked against: Recorded outputs of ansschh/structdion a24b370 without that regularizer
    (``tests/training/optimizers/test_references.py``).
    """

    name: Literal["adadion_v1"] = "adadion_v1"
    scale: Scale = "dmin_dmax"
    left_side: LeftSide = "shorter"
    rank: PositiveInt | None = 64
    rank_fraction: PositiveFraction | None = None
    rank_max: PositiveInt | None = 256
    rank_max_fraction: PositiveFraction = 1.0
    quality_control: bool = True

    def start(self, gaussian: Tensor) -> Tensor:
        unit: Tensor = gaussian / torch.linalg.vector_norm(gaussian, dim=0)
        return unit


@optimizers.register("adadion_v2")
class AdaDionV2(_AdaDion):
    """Dion with a per-matrix rank that tracks the effective rank (adadion-cifar code, V2).

    Applies to hidden-layer weight matrices. The rank starts at 0.25 of the shorter side and is capped at 0.7 of it,
    both rounded up (the paper draft rounds the cap down). Without sharding, the factor on the longer side is
    orthonormalized, as in Dion.

    Paper: None; the code is by the authors of arXiv 2605.16341.

    Bytes: As ``dion``, at the largest current rank among matrices of the same shape.

    Deviations: The rank adapts by default; set ``rank_min`` and ``rank_max`` to ``rank`` to fix it. V2's FSDP code pads
    the factors to the maximum rank (``wire_form: pad_to_cap``) and scales new columns differently.

    Checked against: Recorded outputs of ansschh/adadion-cifar 64351b9
    (``tests/training/optimizers/test_references.py``).
    """

    name: Literal["adadion_v2"] = "adadion_v2"
    scale: Scale = "spectral"
    left_side: LeftSide = "longer"

    def start(self, gaussian: Tensor) -> Tensor:
        return gaussian
