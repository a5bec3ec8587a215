"""Full-mesh topology."""

from __future__ import annotations

from itertools import combinations

import networkx as nx

from simdist._src.base.machine.limits import LINK_LIMIT
from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("full-mesh")
class FullMesh(Topology):
    """A full mesh: each pair of hosts has a dedicated link.

    A message takes ``latency`` + bytes * 8 / ``bandwidth``, regardless of traffic between other pairs. n hosts have n
    (n - 1) / 2 links, of which floor(n / 2) * ceil(n / 2) cross the bisection (the fully connected network in Dally &
    Towles, Principles and Practices of Interconnection Networks, 2004).
    """

    topology: str = "full-mesh"

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        LINK_LIMIT.check(hosts * (hosts - 1), f"network.topology {self.topology}")
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from(self.hosts(hosts))
        for one, other in combinations(self.hosts(hosts), 2):
            add_link(graph, one, other, self.bandwidth, self.latency)
        return graph
