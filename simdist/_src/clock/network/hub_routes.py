"""Routes through *hubs*: the few switches of a network that have very many neighbors, such as its rail switches.

A search toward one destination that crosses a hub visits all of its neighbors, so routing to every host would take
quadratic time. But if removing the hubs separates two nodes, every path between them passes through a hub, and the
shortest one joins two paths that need only one search per hub and direction.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable, Sequence
from operator import add
from typing import TypeAlias

#: A node is a hub if links from at least this many nodes lead to it.
MIN_HUB_DEGREE = 32
#: Every route compares all hubs, so networks with more of them are searched directly.
MAX_HUBS = 16

#: For each node, the (neighbor, cost) of its links in one direction.
Adjacency: TypeAlias = "Sequence[Sequence[tuple[int, int]]]"
#: The cost of the first shortest path in graph node order, and its nodes. The cost is infinite if there is no path.
CostedPath: TypeAlias = "tuple[float, tuple[int, ...]]"
_NO_PATH: CostedPath = math.inf, ()


class HubRoutes:
    """Finds shortest paths between nodes that are connected only through hubs: switches with very many neighbors.

    ``leaving`` and ``entering`` list the (neighbor, cost) of each node's outgoing and incoming links. Ties between
    paths go to the lowest node indices. ``search(node, hub)`` returns the (cost, nodes) of such a shortest path.
    """

    def __init__(self, leaving: Adjacency, entering: Adjacency, search: Callable[[int, int], CostedPath]) -> None:
        hubs = [node for node, steps in enumerate(entering) if len(steps) >= MIN_HUB_DEGREE]
        self._hubs = hubs if len(hubs) <= MAX_HUBS else []
        self._search = search
        # Regions are the weakly connected components that remain without the hubs' links.
        links = ((a, b) for a, steps in enumerate(leaving) if a not in hubs for b, _ in steps if b not in hubs)
        self._region = label_components(len(leaving), links) if self._hubs else []
        self._trees = [_search_from(hub, leaving) for hub in self._hubs]
        #: By node, the costs and the paths to each hub, and from each hub.
        self._to_hubs: dict[int, tuple[Sequence[float], Sequence[tuple[int, ...]]]] = {}
        self._from_hubs: dict[int, tuple[Sequence[float], Sequence[tuple[int, ...]]]] = {}

    def find_path(self, source: int, target: int) -> tuple[int, ...] | None:
        """Return the nodes of the shortest path from ``source`` to ``target``; ties go to the lowest node indices.

        Returns None if a path may exist that avoids all hubs, the switches with very many neighbors.
        """
        if not self._hubs or self._region[source] == self._region[target]:
            return None
        if source not in self._to_hubs:
            self._to_hubs[source] = _unzip([self._search(source, hub) for hub in self._hubs])
        if target not in self._from_hubs:
            self._from_hubs[target] = _unzip([tree.get(target, _NO_PATH) for tree in self._trees])
        (head_costs, heads), (tail_costs, tails) = self._to_hubs[source], self._from_hubs[target]
        costs = list(map(add, head_costs, tail_costs, strict=True))
        least = min(costs)
        return min([heads[hub] + tails[hub][1:] for hub, cost in enumerate(costs) if cost == least])


def _unzip(paths: Sequence[CostedPath]) -> tuple[Sequence[float], Sequence[tuple[int, ...]]]:
    return [cost for cost, _ in paths], [nodes for _, nodes in paths]


def _search_from(hub: int, leaving: Adjacency) -> dict[int, CostedPath]:
    """Map each node reachable from the node ``hub`` to the (cost, nodes) of its shortest path (Dijkstra's algorithm).

    ``leaving`` lists the (neighbor, cost) of each node's outgoing links. Ties go to the lowest node indices.
    """
    found: dict[int, CostedPath] = {}
    queue: list[CostedPath] = [(0, (hub,))]
    while queue:
        cost, path = entry = heapq.heappop(queue)
        if path[-1] not in found:
            found[path[-1]] = entry
            for near, link_cost in leaving[path[-1]]:
                if near not in found:
                    heapq.heappush(queue, (cost + link_cost, (*path, near)))
    return found


def label_components(count: int, edges: Iterable[tuple[int, int]]) -> list[int]:
    """Return a label for each of ``count`` nodes that identifies its connected component (union-find)."""
    parent = list(range(count))

    def find_root(node: int) -> int:
        while parent[node] != node:
            parent[node] = parent[parent[node]]
            node = parent[node]
        return node

    for node, near in edges:
        if near != node:
            parent[find_root(near)] = find_root(node)
    return list(map(find_root, range(count)))
