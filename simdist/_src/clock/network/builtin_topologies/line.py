"""Line topology."""

from __future__ import annotations

from itertools import pairwise

import networkx as nx

from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("line")
class Line(Topology):
    """A line: each host has a link to the next one, and intermediate hosts forward messages.

    Hosts i and j > i are j - i hops of ``latency`` apart. A single link crosses the bisection (the linear array in
    Leighton, Introduction to Parallel Algorithms and Architectures, 1992).
    """

    topology: str = "line"

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from(self.hosts(hosts))
        for one, other in pairwise(self.hosts(hosts)):
            add_link(graph, one, other, self.bandwidth, self.latency)
        return graph
