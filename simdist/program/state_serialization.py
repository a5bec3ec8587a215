"""Worker state in checkpoints."""

from simdist._src.worker.program.state_serialization import DynamicState

__all__ = ["DynamicState"]
