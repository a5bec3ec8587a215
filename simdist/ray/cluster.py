"""Connections to a Ray cluster."""

from simdist._src.engines.ray.cluster import keep_connected

__all__ = ["keep_connected"]
