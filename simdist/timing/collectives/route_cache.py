"""Cache of the network routes of each sender-receiver pattern, shared by collectives of all payload sizes."""

from __future__ import annotations

import hashlib
from typing import TypeAlias

import numpy as np

from simdist.communication.algorithms.transfers import IntArray
from simdist.network.network import Network
from simdist.timing.collectives.link_counts import CountedRouteSet
from simdist.timing.collectives.route_sets import Index, RouteSet

#: Route sets with at least this many messages are timed from per-link counts.
MIN_COUNTED_MESSAGES = 2**10

AnyRouteSet: TypeAlias = "RouteSet | CountedRouteSet"

_Key: TypeAlias = "tuple[object, ...]"


class RouteCache:
    """Size-bounded FIFO cache of the routes of each set of rank pairs, on a network with constant link capacities."""

    #: Maximum total size of the cached route sets, in bytes.
    _REMEMBERED = 2**29

    def __init__(self, network: Network) -> None:
        self._network = network
        self._known: dict[_Key, AnyRouteSet] = {}
        #: Size of each entry at its last lookup, in bytes; ``_held`` is their sum.
        self._sizes: dict[_Key, int] = {}
        self._held = 0
        self._last: _Key = ()

    def get_routes(self, groups: Index, source: IntArray, target: IntArray) -> AnyRouteSet:
        """Return the routes from group rank ``source[i]`` to ``target[i]`` in all ``groups``, rows of global ranks."""
        key = _key(groups, source, target)
        self._update_size(self._last)  # the last entry may have grown by building its per-message routes
        routes = self._known.get(key)
        if routes is None:
            is_large = len(groups) * len(source) >= MIN_COUNTED_MESSAGES
            routes = self._known[key] = (CountedRouteSet if is_large else RouteSet)(
                self._network, groups, source, target
            )
            self._update_size(key)
            while self._held > self._REMEMBERED and len(self._known) > 1:
                oldest = next(iter(self._known))
                del self._known[oldest]
                self._held -= self._sizes.pop(oldest)
        self._last = key
        return routes

    def _update_size(self, key: _Key) -> None:
        if key in self._known:
            size = self._known[key].memory_bytes
            self._held += size - self._sizes.get(key, 0)
            self._sizes[key] = size


def _key(groups: Index, source: IntArray, target: IntArray) -> _Key:
    """Return a cache key made of digests of the arrays, which may describe millions of messages."""
    digests = (hashlib.blake2b(np.ascontiguousarray(column).data).digest() for column in (groups, source, target))
    # The shape distinguishes two groups of two from one group of four with the same workers.
    return (groups.shape, *digests)
