"""FSDP2-style parameter sharding, gradient reduction and the training step of a model replica."""

from simdist._src.training.parallelism.grad_clipping import clipped
from simdist._src.training.parallelism.grad_reduction import Compressions, Reduction
from simdist._src.training.parallelism.layout import GradientSync, Layout, Values
from simdist._src.training.parallelism.precision import Precision
from simdist._src.training.parallelism.unit_layout import Piece

__all__ = [
    "Compressions",
    "GradientSync",
    "Layout",
    "Piece",
    "Precision",
    "Reduction",
    "Values",
    "clipped",
]
