"""FSDP2-style parameter sharding, gradient reduction and the training step of a model replica."""

from simdist.parallelism.grad_clipping import clipped
from simdist.parallelism.grad_reduction import Compressions, Reduction
from simdist.parallelism.layout import GradientSync, Layout, Values
from simdist.parallelism.precision import Precision
from simdist.parallelism.unit_layout import Piece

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
