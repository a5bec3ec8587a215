"""Random numbers that are keyed by their purpose."""

from simdist._src.worker.program.random import normal, stream

__all__ = ["normal", "stream"]
