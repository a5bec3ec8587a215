"""Ring topology."""

from __future__ import annotations

from itertools import pairwise

import networkx as nx

from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("ring")
class Ring(Topology):
    """A ring: each host has a link to both neighbors, and intermediate hosts forward messages.

    Among n hosts, i and j > i are min(j - i, n - j + i) hops of ``latency`` apart. Two links cross the bisection (the
    n-ary 1-cube in Dally & Towles, Principles and Practices of Interconnection Networks, 2004). A ring of two hosts has
    only one link.
    """

    topology: str = "ring"

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        names = self.hosts(hosts)
        graph.add_nodes_from(names)
        for one, other in pairwise([*names, names[0]] if hosts > 2 else names):
            add_link(graph, one, other, self.bandwidth, self.latency)
        return graph
