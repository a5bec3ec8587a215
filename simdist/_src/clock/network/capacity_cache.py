"""Results that networks with the same routes share, as long as the links that they depend on keep their capacities."""

from __future__ import annotations

from collections.abc import Callable, Hashable

import numpy as np

from simdist._src.clock.network.network import Index, Network

_MAX_RESULTS = 1024


class CapacityCache[T]:
    """The latest results of one function on ``network``, and on networks that differ from it only in link rates.

    ``owner`` identifies the function. Nothing is kept if it is None, or if the link rates vary over time. With
    ``marks_latencies``, the function also marks every link whose latency it uses, so other latencies may differ too.
    """

    def __init__(self, network: Network, owner: Hashable, marks_latencies: bool = False) -> None:
        self._links = np.column_stack([network.capacities, network.latencies])
        results = network.path_results if marks_latencies else network.route_results
        is_shared = owner is not None and not network.varies
        self._results: dict[Hashable, tuple[T, Index, bytes]] | None
        self._results = results.setdefault(owner, {}) if is_shared else None

    def compute(self, function: Callable[..., T], *args: Hashable) -> T:
        """Return ``function(*args, read)``, which must mark the links whose capacities it uses in the mask ``read``."""
        read = np.zeros(len(self._links), dtype=bool)
        if self._results is None:
            return function(*args, read)
        if known := self._results.get(args):
            result, links, state = known
            if self._links[links].tobytes() == state:
                return result
        result = function(*args, read)
        if len(self._results) == _MAX_RESULTS:
            self._results.clear()
        self._results[args] = result, np.flatnonzero(read), self._links[read].tobytes()
        return result
