"""Collectives on encoded messages, for algorithms that do their own compression."""

from simdist._src.worker.exchange import Channel

__all__ = ["Channel"]
