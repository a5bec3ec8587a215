"""The loss that a worker's passes compute."""

from simdist._src.worker.program.objective import Objective

__all__ = ["Objective"]
