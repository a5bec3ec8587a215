"""Durations of fully pipelined (*streamed*) collectives, such as NCCL's ring all-reduce.

All connections (sender-receiver pairs) carry equal data at once. Connections that cross the same physical link share
its bandwidth. The link with the smallest share determines the transfer time. The rest of the duration, mostly latency,
is modeled as a *tail* after the last byte has left.

This formula matches a max-min fair simulation, because connections on that link keep the lowest rate and finish last.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from functools import cached_property
from itertools import chain

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.pipelining import Edges, Stream
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.flow_simulator import Route, WindowLimit
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.route_sets import Index
from simdist._src.clock.timing.color_refinement import assign_colors

#: Stands for unlimited bandwidth. It is finite, because NCCL's tree takes longer for a transfer time of exactly 0.
_MAX_SPEEDUP = 1e9


class StreamLoads:
    """Timing model of a pipelined collective, in which all ranks send to their neighbors at once, as in NCCL's ring.

    Process group g needs ``alone[g]`` seconds to send one byte to each neighbor on an idle network. It needs
    ``together[g]`` seconds while all groups send. ``links[g]`` holds the sorted indices of the group's network links.
    """

    def __init__(self, network: Network, groups: Index, edges: Edges) -> None:
        members = groups.shape[1]
        links = len(network.links)
        pairs, self._pair_of_edge, times = np.unique(
            edges.source * members + edges.target, return_inverse=True, return_counts=True
        )
        senders, receivers = (groups[:, ranks].ravel().tolist() for ranks in divmod(pairs, members))
        routes = list(map(network.route, senders, receivers, strict=True))
        shape = len(groups), len(pairs)
        self._latency = np.array([route.latency for route in routes]).reshape(shape)
        windows = np.fromiter(chain.from_iterable(route.window for route in routes), dtype=np.float64)
        self._pace = windows[0::2].reshape(shape)
        self._ahead = windows[1::2].reshape(shape)
        self._parallel = network.parallel_connections
        # Count only the (group, link) pairs that occur; a full table would grow with the square of the workers.
        route_of_hop = np.repeat(np.arange(len(routes)), [len(route.links) for route in routes])
        hop_group, hop_pair = np.unravel_index(route_of_hop, shape)
        hop_link = np.fromiter(chain.from_iterable(route.links for route in routes), dtype=np.intp)
        keys, key_of_hop = np.unique(hop_group * links + hop_link, return_inverse=True)
        group, link = divmod(keys, links)
        self._group = group
        self._link = link
        self._crossings = np.bincount(key_of_hop, times[hop_pair], len(keys)).astype(np.float64)
        self.links: list[Index] = np.split(link, np.searchsorted(group, np.arange(1, len(groups))))
        self._apply_capacities(network)

    def _apply_capacities(self, network: Network) -> None:
        link = self._link
        self._capacities = network.capacities[link]
        seconds = 8 / self._capacities

        def slowest(values: Floats) -> Floats:
            by_group = np.zeros(len(self.links))
            np.maximum.at(by_group, self._group, values)
            return by_group

        self.alone = slowest(self._crossings * seconds)
        self._near = slowest(self._crossings * np.where(network.long_distance_mask[link], 0.0, seconds))
        self.together = slowest(np.bincount(link, self._crossings).astype(np.float64)[link] * seconds)
        vars(self).pop("_group_classes", None)

    def with_capacities(self, network: Network) -> StreamLoads:
        """Return this timing model for ``network``, which may differ from the original network only in bandwidths."""
        if np.array_equal(network.capacities[self._link], self._capacities):
            return self
        other = copy(self)
        other._apply_capacities(network)
        return other

    @property
    def edge_latencies(self) -> Floats:
        """The latency in seconds of each rank-to-rank connection in each process group; shape [groups, edges]."""
        latencies: Floats = self._latency[:, self._pair_of_edge]
        return latencies

    @cached_property
    def _group_classes(self) -> tuple[Index, Index]:
        """Deduplicate process groups with equal collective durations; returns ``np.unique``'s (index, inverse)."""
        rows = np.column_stack([self.alone, self._near, self._latency, self._ahead])
        _, first, kind = np.unique(assign_colors([*map(bytes, rows)]), return_index=True, return_inverse=True)
        return first, kind

    def concurrent_seconds(self, stream: Stream) -> Floats:
        """Return the collective's duration in each process group if all groups send the traffic ``stream`` at once."""
        return np.maximum(self.together * stream.size + self._tails(stream), self.seconds(stream))

    def tails(self, stream: Stream, varies: bool = False) -> list[Route]:
        """Return each process group's final latency and minimum send time for the collective described by ``stream``.

        Each pair is wrapped in a ``Route`` without links, because the network simulator takes that type. ``latency`` is
        the time from the last byte leaving to the collective's end. ``window`` encodes the minimum send time, which is
        the duration on an idle network minus ``latency``. Busy links can make sending take longer. If the bandwidth
        ``varies``, it may exceed its nominal value, so the minimum assumes unlimited bandwidth.
        """
        first, kind = self._group_classes
        shortest = self._durations(stream, windows=not stream.as_known, speedup=_MAX_SPEEDUP if varies else 1.0)
        times = zip(self._tails(stream)[first].tolist(), shortest[first].tolist(), strict=True)
        routes = [Route((), tail, window=WindowLimit(0.0, tail - least)) for tail, least in times]
        return [routes[index] for index in kind.tolist()]

    def seconds(self, stream: Stream) -> Floats:
        """Return how many seconds the pipelined collective ``stream`` takes on an idle network, per process group."""
        return self._durations(stream, windows=not stream.as_known)

    def _tails(self, stream: Stream) -> Floats:
        return self._durations(stream, windows=False) - self.alone * stream.size

    def _durations(self, stream: Stream, *, windows: bool, speedup: float = 1.0) -> Floats:
        first, kind = self._group_classes
        seconds_per_byte = self._near if stream.as_known else self.alone
        durations = []
        for group in first.tolist():
            transfer_seconds = float(seconds_per_byte[group] * stream.size) / speedup
            if windows:
                transfer_seconds = max(transfer_seconds, self._window_limited_seconds(stream, group))
            durations.append(stream.seconds(transfer_seconds, self._latency[group, self._pair_of_edge]))
        return np.array(durations)[kind]

    def _window_limited_seconds(self, stream: Stream, group: int) -> float:
        """Return the minimum send time in seconds that the cap on bytes in flight, such as a TCP window, allows.

        ``stream`` describes the collective's traffic, and ``group`` is the index of the process group that runs it.
        """
        ahead = self._ahead[group]
        pace = np.maximum(self._pace[group], 2 * ahead / (stream.window * self._parallel)) / stream.connections
        return float((pace * stream.size - ahead).max())


class StreamLoadCache:
    """Cache of how many connections of a pipelined collective, such as a ring all-reduce, cross each network link.

    These counts hold for any payload size and bandwidth. Times derived from them are recomputed if bandwidths change.
    """

    _MAX_CACHED = 64

    def __init__(self, network: Network) -> None:
        self._network = network
        #: The most recently used loads, shared by all networks with the same routes.
        self._cache: dict[tuple[Edges, bytes], StreamLoads] = network.route_results.setdefault(StreamLoads, {})

    def get_loads(self, groups: Index | Sequence[Sequence[int]], edges: Edges) -> StreamLoads:
        """Return the cached timing model of a pipelined collective, such as a ring all-reduce.

        Each row of ``groups`` holds the global ranks of one process group. ``edges`` lists the (sender, receiver) pairs
        as indices into a row.
        """
        index: npt.NDArray[np.intp] = np.asarray(groups, dtype=np.intp)
        key = edges, index.tobytes()
        known = self._cache.pop(key, None)
        if len(self._cache) >= self._MAX_CACHED:
            del self._cache[next(iter(self._cache))]
        loads = StreamLoads(self._network, index, edges) if known is None else known.with_capacities(self._network)
        self._cache[key] = loads
        return loads
