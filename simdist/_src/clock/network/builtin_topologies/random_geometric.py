"""Random geometric topology."""

from __future__ import annotations

import hashlib
import math
from itertools import combinations

import networkx as nx

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import LINK_LIMIT
from simdist._src.base.settings import NonNegativeInt, PositiveFloat
from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("random-geometric")
class RandomGeometric(Topology):
    """Hosts at random points in a square, with links between nearby hosts and latency proportional to distance.

    Follows Gilbert, Random Plane Networks, 1961. Hosts are placed uniformly in the unit square and linked if they are
    at most ``radius`` apart; intermediate hosts forward messages. A link of length d has latency d * ``latency`` and
    bandwidth ``bandwidth``. n hosts are likely to be connected once the radius exceeds sqrt(ln n / (pi n)) (Penrose,
    Random Geometric Graphs, 2003). A disconnected network is rejected.

    Attributes:
        radius: maximum link length, as a fraction of the square's side.
        layout_seed: random seed for the host positions. Adding hosts does not move the existing ones.
    """

    topology: str = "random-geometric"
    radius: PositiveFloat = 0.5
    layout_seed: NonNegativeInt = 0

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        LINK_LIMIT.check(hosts * (hosts - 1), f"network.topology {self.topology}")
        names = self.hosts(hosts)
        positions = [(self._draw(f"x of {name}"), self._draw(f"y of {name}")) for name in names]
        distances = {(a, b): _distance(positions[a], positions[b]) for a, b in combinations(range(hosts), 2)}
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from(names)
        for (a, b), distance in distances.items():
            if distance <= self.radius:
                add_link(graph, names[a], names[b], self.bandwidth, distance * self.latency)
        if not nx.is_strongly_connected(graph):
            raise InputError(
                f"got a disconnected network: a network.radius of {self.radius} does not connect {hosts} hosts; "
                f"expected at least {_min_connecting_radius(distances):.4g}, or a network.layout_seed other than "
                f"{self.layout_seed}"
            )
        return graph

    def _draw(self, label: str) -> float:
        """Hash the seed and a label to a number in [0, 1), identically across machines and library versions."""
        digest = hashlib.blake2b(f"{self.layout_seed} {label}".encode(), digest_size=8).digest()
        return int.from_bytes(digest, "big") / 2**64


def _distance(one: tuple[float, float], other: tuple[float, float]) -> float:
    """Return the Euclidean distance with the same rounding on every platform, which ``math.dist`` may not have."""
    dx, dy = one[0] - other[0], one[1] - other[1]
    return math.sqrt(dx * dx + dy * dy)


def _min_connecting_radius(distances: dict[tuple[int, int], float]) -> float:
    """Return the smallest radius that connects all hosts: the longest minimum-spanning-tree edge, rounded up."""
    complete: nx.Graph[int] = nx.Graph()
    complete.add_weighted_edges_from((a, b, distance) for (a, b), distance in distances.items())
    longest: float = max(data["weight"] for _, _, data in nx.minimum_spanning_edges(complete))
    return math.ceil(longest * 1e4) / 1e4
