"""The messages between pipeline stages."""

from simdist._src.training.parallelism.pipeline.links import StageLink

__all__ = ["StageLink"]
