"""Two-level topology: fast sites, slow links between them."""

from __future__ import annotations

import networkx as nx

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import Rate, Seconds
from simdist._src.clock.network.topology import Topology, add_link, group_consecutive_hosts, topologies


@topologies.register("two-level")
class TwoLevel(Topology):
    """Sites of hosts with fast internal links; each site shares one slow uplink and downlink (``bandwidth``).

    Site i holds hosts i * ``island_size`` to (i + 1) * ``island_size`` - 1. Each host connects to its site's switch
    with ``island_bandwidth`` and ``island_latency``, and each switch connects to the core with ``bandwidth`` and
    ``latency``. The latency between hosts is 2 ``island_latency`` within a site, plus 2 ``latency`` across sites.
    The bisection bandwidth of I sites is ``bandwidth`` * I / 2, unless the host links limit it.

    Attributes:
        island_size: number of hosts per site.
        island_bandwidth: bandwidth per direction between a host and its site's switch.
        island_latency: latency between a host and its site's switch.
    """

    has_uplinks = True
    topology: str = "two-level"
    island_size: PositiveInt = 4
    island_bandwidth: Rate = 100e9
    island_latency: Seconds = 5e-6

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        for index, island in enumerate(self.clusters(hosts)):
            for host in island:
                add_link(graph, host, f"island{index}", self.island_bandwidth, self.island_latency)
        for index in range(hosts // self.island_size):
            self.join_host(graph, f"island{index}", "core")
        return graph

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        if count % self.island_size:
            sizes = [size for size in range(1, count + 1) if count % size == 0]
            raise InputError(
                f"got network.island_size {self.island_size} for {count} hosts; expected a size that divides the "
                f"hosts, such as {min(sizes, key=lambda size: abs(size - self.island_size))}"
            )
        hosts = self.hosts(count)
        return group_consecutive_hosts(hosts, self.island_size)
