"""A cache for values of very different sizes."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from cachetools import FIFOCache


def create_bounded_cache[V](limit: int, measure: Callable[[V], int]) -> FIFOCache[Hashable, V]:
    """Return a cache of the latest value, and as many earlier ones as fit in a total ``measure`` of ``limit``."""
    return FIFOCache(limit, lambda value: min(measure(value), limit))  # cachetools rejects a larger value
