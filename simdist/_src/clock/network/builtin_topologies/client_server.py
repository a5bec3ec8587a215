"""Topology of a well-connected server and clients on slow access links."""

from __future__ import annotations

import networkx as nx

from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import Rate
from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("client-server")
class ClientServer(Topology):
    """A server with a fast link, and clients on their own access links (``bandwidth``), which may be asymmetric.

    All hosts attach to one non-blocking switch, and the first ones are the server. ``latency`` is the one-way latency
    between a client and the server, and twice that between two clients.

    Attributes:
        download: bandwidth of the clients' downlinks, if it differs from ``bandwidth``. A sweep over ``bandwidth`` then
            varies only the uplinks.
        server_bandwidth: bandwidth per direction of each of the server's hosts.
        server_hosts: number of hosts that make up the server; use ``mesh.shards`` for sharded replicas.
    """

    has_uplinks = True
    topology: str = "client-server"
    download: Rate | None = None
    server_bandwidth: Rate = 10e9
    server_hosts: PositiveInt = 1

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        for index, host in enumerate(self.hosts(hosts)):
            if index < self.server_hosts:
                add_link(graph, host, "switch", self.server_bandwidth, 0.0)
            else:
                graph.add_edge(host, "switch", bandwidth=self.upload or self.bandwidth, latency=self.latency)
                graph.add_edge("switch", host, bandwidth=self.download or self.bandwidth, latency=self.latency)
        return graph
