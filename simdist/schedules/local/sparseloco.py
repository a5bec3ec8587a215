"""SparseLoCo (Sarfi et al., arXiv 2508.15706): DiLoCo with sparse outer gradients and no outer momentum."""

from __future__ import annotations

from pydantic import Field

from simdist.aggregation import sparseloco
from simdist.aggregation.aggregation import CompressionSetting
from simdist.optimizers import SGD
from simdist.optimizers.config import OptimizerSetting
from simdist.schedules.local.compressed_diloco import CompressedDiLoCo
from simdist.schedules.schedule import schedules
from simdist.settings import PositiveInt


@schedules.register("sparseloco")
class SparseLoCo(CompressedDiLoCo):
    """SparseLoCo: local steps, then 2-bit top-k of the parameter change with error feedback (arXiv 2508.15706).

    The decaying error-feedback residual takes the place of DiLoCo's outer momentum.

    Bytes: About ``14 k`` bits per 4,096 matrix elements and round. The messages are all-gathered, so the bytes per
    worker grow with the number of replicas.

    Deviations: Those of the compressor docs/aggregation.md#sparseloco.

    Checked against: ``local_sgd`` with that compressor (``tests/schedules/test_outer_loop_methods.py``). Only the
    compressor is compared with the authors' code.

    Attributes:
        every: Steps between synchronizations.
        outer: The outer optimizer; plain SGD by default.
        compression: The compression of the outer gradient. Settings given without a ``name``, such as ``k`` and
            ``decay``, apply to the default, ``sparseloco``.
    """

    name: str = "sparseloco"
    every: PositiveInt = 15
    outer: OptimizerSetting = Field(default_factory=lambda: SGD(lr=1.0))
    compression: CompressionSetting = Field(default_factory=sparseloco.SparseLoCo)
