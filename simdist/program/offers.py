"""Work that an engine may batch or cache for many workers."""

from simdist._src.worker.program.offers import uniform

__all__ = ["uniform"]
