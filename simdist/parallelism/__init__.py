"""Parameter sharding and the training step of a model replica."""

from simdist._src.base.settings.registry import export_lazily
from simdist._src.training.parallelism import Values

__all__ = ["Values"]

export_lazily(__name__)
