"""Star topology."""

from __future__ import annotations

import networkx as nx

from simdist._src.clock.network.topology import Topology, topologies


@topologies.register("star")
class Star(Topology):
    """A star: each host has its own uplink and downlink to a single non-blocking switch.

    A message crosses two links and takes 2 ``latency`` + bytes * 8 / ``bandwidth`` without contention. The bisection
    bandwidth of n hosts is ``bandwidth`` * n / 2 per direction. This is the hose model (Duffield et al., SIGCOMM 1999),
    in which only the access links limit throughput.
    """

    has_uplinks = True
    topology: str = "star"

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        for host in self.hosts(hosts):
            self.join_host(graph, host, "switch")
        return graph
