"""SparseLoCo (Sarfi et al., arXiv 2508.15706): DiLoCo with sparse outer gradients and no outer momentum."""

from __future__ import annotations

from pydantic import Field

from simdist._src.base.settings import PositiveInt
from simdist._src.extras.catalog.aggregation import sparseloco
from simdist._src.training.aggregation.aggregation import CompressionSetting
from simdist._src.training.optimizers.config import OptimizerSetting
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.schedules.local.compressed_diloco import CompressedDiLoCo
from simdist._src.training.schedules.schedule import schedules


@schedules.register("sparseloco")
class SparseLoCo(CompressedDiLoCo):
    """SparseLoCo: local steps, then 2-bit top-k of the parameter change with error feedback (arXiv 2508.15706).

    The decaying error-feedback residual takes the place of DiLoCo's outer momentum.

    Bytes: About ``14 k`` bits per 4,096 matrix elements and round. The messages are all-gathered, so the bytes per
    worker grow with the number of replicas.

    Deviations: Those of the compressor docs/aggregation.md#sparseloco.

    Checked against: ``local_sgd`` with that compressor (``tests/training/schedules/test_outer_loop_methods.py``). Only
    the compressor is compared with the authors' code.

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
