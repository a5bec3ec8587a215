"""The layers and stages of a model in a pipeline."""

from simdist._src.models.stages import Layer, Stage, StagePass

__all__ = ["Layer", "Stage", "StagePass"]
