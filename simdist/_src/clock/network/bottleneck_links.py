"""Identification of the links that a bandwidth setting controls, and of the routes that cross them."""

from __future__ import annotations

from typing import Any, TypeAlias

import networkx as nx
import numpy as np
import numpy.typing as npt

from simdist._src.clock.network.flow_simulator import WindowLimit
from simdist._src.clock.network.network import Index, Network
from simdist._src.clock.network.topology import Topology

Mask: TypeAlias = "npt.NDArray[np.bool_]"


def list_main_rates(topology: Topology, workers: int, setting: str = "bandwidth") -> dict[float, list[str]]:
    """Return the rates of a setting and of its overrides other than matrices, ascending, with their keys."""

    def list_capacities(changes: dict[str, Any]) -> list[Any]:
        return list(topology.model_copy(update=changes).graph(topology.hosts_needed(workers)).edges(data="bandwidth"))

    rates: dict[float, list[str]] = {}
    for key in (*topology.bandwidth_overrides, setting) if setting == "bandwidth" else (setting,):
        value = getattr(topology, key, None)
        if key == "bandwidth" and rates and list_capacities({}) == list_capacities({key: 2 * topology.bandwidth}):
            continue
        for rate in dict.fromkeys(value if isinstance(value, tuple) else [value]):
            if isinstance(rate, float):
                rates.setdefault(rate, []).append(key)
    return dict(sorted(rates.items()))


def measure_longest_latency(topology: Topology, workers: int) -> float:
    """Return the one-way latency of the longest route from the first worker, in seconds."""
    network = topology.network(workers)
    return max(network.route(0, worker).latency for worker in range(workers))


def has_windows(topology: Topology, workers: int) -> bool:
    """Return whether the longest route from the first worker limits the bytes that a connection has in flight."""
    return topology.window_over(measure_longest_latency(topology, workers)) != WindowLimit()


class LinkCut:
    """A set of links, with fast queries for which worker-to-worker routes cross it.

    If removing the links disconnects two workers, their route must cross them. Other pairs need a route lookup, which
    is shared by hosts that attach to the same switch in the same way.

    Args:
        links: indices into ``network.links``.
    """

    def __init__(self, network: Network, links: frozenset[int]) -> None:
        self._network, self._links = network, links
        rest: nx.Graph[str] = nx.Graph()
        rest.add_nodes_from(network.hosts)
        rest.add_edges_from(edge for edge, link in network.link_of.items() if link not in links)
        component_of = {node: index for index, nodes in enumerate(nx.connected_components(rest)) for node in nodes}
        self._component = np.array([component_of[host] for host in network.hosts])
        self._host = self._class = np.unique(network.hosts, return_inverse=True)[1]
        if (ends := network.ends) is not None:
            access = 4 * ends.site + 2 * np.isin(ends.up, list(links)) + np.isin(ends.down, list(links))
            self._class = np.unique(access, return_inverse=True)[1]

    def crosses(self, source: int, target: int) -> bool:
        """Return whether the route from one worker to another uses one of the links."""
        return not self._links.isdisjoint(self._network.route(source, target).links)

    def separates(self, groups: Index) -> bool:
        """Return whether, without these links, no two workers in the same row of ``groups`` could reach each other."""
        return bool(np.diff(np.sort(self._component[groups])).all())

    def mask_pairs(self, source: Index, target: Index) -> Mask:
        """Return whether the route from each worker in ``source`` to the one in ``target`` uses one of the links."""
        mask: Mask = self._component[source] != self._component[target]
        undecided = ~mask & (source != target)
        source, target = source[undecided], target[undecided]
        between_hosts = self._class[source] * self._network.workers + self._class[target]
        kind = np.where(self._host[source] == self._host[target], -1 - self._host[source], between_hosts)
        _, first, inverse = np.unique(kind, return_index=True, return_inverse=True)
        samples = map(self.crosses, source[first].tolist(), target[first].tolist(), strict=True)
        mask[undecided] = np.fromiter(samples, dtype=bool)[inverse]
        return mask

    def count_senders(self, group: Index) -> Index:
        """Count, for each worker in ``group``, the others in it whose route to that worker uses one of the links."""
        component = self._component[group]
        counts = np.zeros(len(group), dtype=np.intp)
        for label in np.unique(component):
            inside = np.flatnonzero(component == label)
            # about a million pairs at a time, to bound memory
            for targets in np.array_split(inside, 1 + len(inside) * len(inside) // 2**20):
                mask = self.mask_pairs(*np.meshgrid(group[inside], group[targets]))
                counts[targets] = len(group) - len(inside) + mask.sum(axis=1)
        return counts
