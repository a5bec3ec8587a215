"""The gradient rule of a local step."""

from simdist._src.training.parallelism.local_step import GradientRule

__all__ = ["GradientRule"]
