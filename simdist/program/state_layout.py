"""How a method's state is distributed over the workers."""

from simdist._src.worker.program.state_layout import StateLayout

__all__ = ["StateLayout"]
