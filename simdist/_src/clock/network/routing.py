"""Shortest-path and ECMP routing between the nodes of a network.

Paths are compared by latency and then by hop count. Among equal-cost paths, ``shortest`` takes the first in graph node
order. ``ecmp`` (equal-cost multi-path, RFC 2992) hashes each pair of hosts to one fixed path, as switches do per flow.
"""

from __future__ import annotations

import hashlib
import heapq
import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Literal, TypeAlias

import networkx as nx

from simdist._src.clock.network.hub_routes import CostedPath, HubRoutes

RoutingPolicy: TypeAlias = Literal["shortest", "ecmp"]

#: Costs are integers so that ties do not depend on summation order: latency in femtoseconds in the high bits, and hop
#: count in the low bits.
_FEMTOSECONDS = 1e15
_HOP_BITS = 20

#: (neighbor, cost) of an outgoing or incoming link.
_Step: TypeAlias = "tuple[int, int]"


class _Destination:
    """An incremental Dijkstra search toward one destination, expanded only as far as queries require."""

    def __init__(
        self, node: int, entering: list[list[_Step]], leaving: list[list[_Step]], least: Sequence[float]
    ) -> None:
        self._node = node
        self._entering = entering
        self._leaving = leaving
        #: Lower bound on the cost of a two-hop path into each node.
        self._min_two_hop_cost = least
        #: Settled nodes whose expansion is deferred because it cannot help the queries so far, as (lower bound on the
        #: cost beyond the node, cost, node).
        self._postponed: list[tuple[float, int, int]] = []
        self._cost = {node: 0}
        self._queue = [(0, node)]
        self._path_counts = {node: 1}
        #: Next hop on the first shortest path, cached because a switch can have thousands of neighbors.
        self._next: dict[int, int] = {}
        #: Source nodes already resolved, which makes the common case of a repeated query free.
        self._resolved = {node}

    def resolve(self, node: int) -> None:
        """Extend the Dijkstra search until ``node`` and all nodes on its shortest paths have their final distances."""
        if node in self._resolved:
            return
        self._resolved.add(node)
        # Relax the source's own links directly, to avoid expanding all of its neighbors.
        source_links = dict(self._leaving[node])
        for near, link_cost in source_links.items():
            if near in self._cost:
                self._relax(node, self._cost[near] + link_cost)
        bound = self._cost.get(node, math.inf)
        while self._postponed and self._postponed[0][0] <= bound:
            _, cost, near = heapq.heappop(self._postponed)
            heapq.heappush(self._queue, (cost, near))
        # A cost is final once it does not exceed the head of the queue.
        while self._queue and self._cost.get(node, math.inf) > self._queue[0][0]:
            cost, near = heapq.heappop(self._queue)
            if cost != self._cost[near]:
                continue
            if cost + self._min_two_hop_cost[near] > bound:
                heapq.heappush(self._postponed, (cost + self._min_two_hop_cost[near], cost, near))
                continue
            for far, link_cost in self._entering[near]:
                if self._relax(far, cost + link_cost) and far in source_links:
                    self._relax(node, cost + link_cost + source_links[far])
            bound = min(bound, self._cost.get(node, math.inf))

    def find_first_path(self, node: int) -> CostedPath:
        """Return the (cost, nodes) of the shortest path from ``node`` to the destination, or ``(inf, ())`` if none.

        The cost is an integer that orders paths by latency, then by hop count. Ties go to the lowest node indices.
        """
        self.resolve(node)
        return (self._cost[node], tuple(self.path(node, 0))) if node in self._cost else (math.inf, ())

    def _relax(self, node: int, cost: int) -> bool:
        """Record a path cost for a node if it improves on the best known one, and return whether it did."""
        cheaper = cost < self._cost.get(node, math.inf)
        if cheaper:
            self._cost[node] = cost
            heapq.heappush(self._queue, (cost, node))
        return cheaper

    def path(self, node: int, number: int) -> list[int]:
        """Return shortest path ``number`` (from 0, ordered by node indices) from ``node`` to the destination."""
        path = [node]
        while path[-1] != self._node:
            if number == 0:  # The first path needs no path counts.
                here = path[-1]
                if here not in self._next:
                    self._next[here] = self._next_hops(here)[0]
                path.append(self._next[here])
                continue
            for near in self._next_hops(path[-1]):
                if number < self.count_paths(near):
                    path.append(near)
                    break
                number -= self.count_paths(near)
        return path

    def _next_hops(self, node: int) -> list[int]:
        """Return the sorted next hops of all shortest paths from ``node``, once the Dijkstra search has settled it."""
        remaining = self._cost[node]
        return [near for near, cost in self._leaving[node] if self._cost.get(near) == remaining - cost]

    def count_paths(self, node: int) -> int:
        """Count the shortest paths from ``node`` to the destination. Call :meth:`resolve` on the node first."""
        stack = [node]
        while stack:
            here = stack[-1]
            onward = [] if here in self._path_counts else self._next_hops(here)
            uncounted = [near for near in onward if near not in self._path_counts]
            stack.extend(uncounted)
            if not uncounted:
                stack.pop()
                if onward:
                    self._path_counts[here] = sum(self._path_counts[near] for near in onward)
        return self._path_counts[node]


class RouteFinder:
    """Finds the lowest-latency routes in a network graph, and caches its searches by destination.

    The edges of ``graph`` have a ``latency`` in seconds; later changes to it are ignored. ``links`` maps each directed
    edge to a link index, which both directions may share. Among equally short paths, the ``policy`` ``shortest`` takes
    the first in node order, and ``ecmp`` picks one by hashing the pair of hosts with ``seed``.
    """

    def __init__(
        self,
        graph: nx.DiGraph[str],
        links: Mapping[tuple[str, str], int],
        policy: RoutingPolicy = "shortest",
        seed: int = 0,
    ) -> None:
        self._links = links
        self._policy = policy
        self._seed = seed
        self._names = list(graph.nodes())
        self._order = {name: index for index, name in enumerate(self._names)}
        self._latency: dict[tuple[str, str], float] = {}
        self._leaving: list[list[_Step]] = [[] for _ in self._names]
        self._entering: list[list[_Step]] = [[] for _ in self._names]
        for source, target, data in graph.edges(data=True):
            latency = self._latency[source, target] = float(data["latency"])
            here, there = self._order[source], self._order[target]
            cost = (round(latency * _FEMTOSECONDS) << _HOP_BITS) + 1
            self._leaving[here].append((there, cost))
            self._entering[there].append((here, cost))
        for steps in self._leaving:
            steps.sort()
        self._gateway = self._gateways()
        # A node with a single neighbor is never an intermediate hop.
        self._entering = [[step for step in steps if step[0] not in self._gateway] for steps in self._entering]
        direct = [min((cost for _, cost in steps), default=math.inf) for steps in self._entering]
        self._min_two_hop_cost = [
            min((cost + direct[near] for near, cost in steps), default=math.inf) for steps in self._entering
        ]
        self._destinations: dict[int, _Destination] = {}
        self._routes: dict[tuple[str, str], tuple[tuple[int, ...], float]] = {}

    def route(self, source: str, target: str) -> tuple[tuple[int, ...], float]:
        """Return the link indices from one node to another and their total latency in seconds, correctly rounded.

        A path must exist; :class:`simdist._src.clock.network.network.Network` checks that all hosts are connected.
        """
        route = self._routes.get((source, target))
        if route is None:
            hops = list(pairwise(self.path(source, target)))
            latency = math.fsum(map(self._latency.__getitem__, hops))
            route = self._routes[source, target] = tuple(map(self._links.__getitem__, hops)), latency
        return route

    def path(self, source: str, target: str) -> tuple[str, ...]:
        """Return the nodes on the route from ``source`` to ``target``, including both."""
        start, goal = self._order[source], self._order[target]
        if start == goal:
            return (source,)
        # A host with a single neighbor must use it, so only the path between the neighbors is searched.
        first, last = self._gateway.get(start, start), self._gateway.get(goal, goal)
        middle = self._between(first, last, f"{self._seed} {source} {target}")
        whole = [start] * (first != start) + middle + [goal] * (last != goal)
        return tuple([self._names[node] for node in whole])

    def find_access_link(self, node: str) -> tuple[str, int, int, float, float] | None:
        """Return (neighbor, uplink, downlink, up latency, down latency) for a node with one neighbor, else None.

        Links are given by index and latencies in seconds; up is toward the neighbor. Without multi-path (ECMP) routing,
        the rest of the path between two such nodes depends only on their neighbors.
        """
        gate = self._gateway.get(self._order[node])
        if gate is None:
            return None
        name = self._names[gate]
        there, back = (node, name), (name, node)
        return name, self._links[there], self._links[back], self._latency[there], self._latency[back]

    def _gateways(self) -> dict[int, int]:
        """Map each leaf node to its only neighbor, unless that neighbor is also a leaf."""
        leaves = {
            node: leaving[0][0]
            for node, (leaving, entering) in enumerate(zip(self._leaving, self._entering, strict=True))
            if len(leaving) == len(entering) == 1 and leaving[0][0] == entering[0][0]
        }
        return {node: neighbor for node, neighbor in leaves.items() if neighbor not in leaves}

    @cached_property
    def _hub_routes(self) -> HubRoutes:
        return HubRoutes(
            self._leaving, self._entering, lambda node, hub: self._get_destination(hub).find_first_path(node)
        )

    def _get_destination(self, node: int) -> _Destination:
        if node not in self._destinations:
            self._destinations[node] = _Destination(node, self._entering, self._leaving, self._min_two_hop_cost)
        return self._destinations[node]

    def _between(self, first: int, last: int, pair: str) -> list[int]:
        if first == last:  # Both hosts are on one switch; skip searching its many neighbors.
            return [first]
        if self._policy == "shortest" and (path := self._hub_routes.find_path(first, last)) is not None:
            return list(path)
        destination = self._get_destination(last)
        destination.resolve(first)
        number = _hash_to_index(pair, destination.count_paths(first)) if self._policy == "ecmp" else 0
        return destination.path(first, number)


def _hash_to_index(text: str, ways: int) -> int:
    """Hash a string to a uniformly distributed integer in ``range(ways)``, identically on every machine."""
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=16).digest(), "big") % ways
