"""Batches of tensors."""

from simdist._src.models.data.split import TensorBatches

__all__ = ["TensorBatches"]
