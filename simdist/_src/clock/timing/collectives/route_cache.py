"""Cache of the network routes of each sender-receiver pattern, shared by collectives of all payload sizes."""

from __future__ import annotations

from collections.abc import Hashable, MutableMapping
from typing import TypeAlias

from simdist._src.clock.communication.algorithms.transfers import IntArray
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.bounded_cache import create_bounded_cache
from simdist._src.clock.timing.collectives.link_counts import CountedRouteSet
from simdist._src.clock.timing.collectives.route_sets import (
    Index,
    RouteSet,
    build_route_set,
    get_memory_bytes,
    identify_messages,
)

#: Route sets with at least this many messages are timed from per-link counts.
MIN_COUNTED_MESSAGES = 2**10

AnyRouteSet: TypeAlias = "RouteSet | CountedRouteSet"


class RouteCache:
    """Size-bounded cache of the routes of each set of rank pairs, on a network with constant link capacities."""

    #: Maximum total size of the cached route sets, in bytes.
    _REMEMBERED = 2**29

    def __init__(self, network: Network) -> None:
        self._network = network
        self._known: MutableMapping[Hashable, AnyRouteSet] = create_bounded_cache(self._REMEMBERED, get_memory_bytes)
        self._last: Hashable = None

    def get_routes(self, groups: Index, source: IntArray, target: IntArray) -> AnyRouteSet:
        """Return the routes from group rank ``source[i]`` to ``target[i]`` in all ``groups``, rows of global ranks."""
        if (last := self._known.get(self._last)) is not None:  # it may have grown by building its per-message routes
            self._known[self._last] = last
        key = self._last = identify_messages(groups, source, target)
        if (routes := self._known.get(key)) is None:
            is_large = len(groups) * len(source) >= MIN_COUNTED_MESSAGES
            routes = (CountedRouteSet if is_large else build_route_set)(self._network, groups, source, target)
            self._known[key] = routes
        return routes
