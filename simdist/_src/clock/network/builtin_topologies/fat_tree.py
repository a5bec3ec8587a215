"""Fat-tree topology of k-port switches."""

from __future__ import annotations

import networkx as nx
from pydantic import field_validator

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import LINK_LIMIT
from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.clock.network.routing import RoutingPolicy
from simdist._src.clock.network.topology import Topology, add_link, group_consecutive_hosts, topologies


@topologies.register("fat-tree")
class FatTree(Topology):
    """A three-level fat tree with multiple paths between pods; each host has its own uplink and downlink.

    Follows Al-Fares, Loukissas & Vahdat, SIGCOMM 2008. With k-port switches there are k pods of k/2 edge and k/2
    aggregation switches, and (k/2)² core switches. Hosts fill the k³/4 slots in order. Aggregation switch j of every
    pod connects to the j-th set of k/2 core switches.

    A path has 2 hops of ``latency`` under one edge switch, 4 within a pod (k/2 paths) and 6 between pods ((k/2)²
    paths). If the paths are used evenly, the bisection bandwidth is ``bandwidth`` * k³/8 / ``oversubscription``. ECMP
    assigns paths pseudorandomly, so some pairs still collide on a link. ``routing=shortest`` sends all traffic through
    the first switches.

    Attributes:
        ports: ports per switch (k), an even number; null uses the smallest that fits all hosts.
        oversubscription: ratio of host link bandwidth to switch-to-switch link bandwidth.
    """

    has_uplinks = True
    topology: str = "fat-tree"
    routing: RoutingPolicy = "ecmp"
    ports: PositiveInt | None = None
    oversubscription: PositiveFloat = 1.0

    @field_validator("ports")
    @classmethod
    def _even(cls, value: int | None) -> int | None:
        if value is not None and value % 2:
            raise ValueError(f"got {value}; expected an even number of ports, such as {value + 1}")
        return value

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        half = self._ports(hosts) // 2
        LINK_LIMIT.check(2 * hosts + 8 * half**3, f"network.ports {2 * half}")
        rate = self.bandwidth / self.oversubscription
        graph: nx.DiGraph[str] = nx.DiGraph()
        for index, host in enumerate(self.hosts(hosts)):
            pod, edge = divmod(index // half, half)
            self.join_host(graph, host, f"edge{pod}.{edge}")
        for pod in range(2 * half):
            for aggregation in range(half):
                for other in range(half):
                    add_link(graph, f"edge{pod}.{other}", f"aggregation{pod}.{aggregation}", rate, self.latency)
                    core = f"core{aggregation * half + other}"
                    add_link(graph, f"aggregation{pod}.{aggregation}", core, rate, self.latency)
        return graph

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return group_consecutive_hosts(self.hosts(count), (self._ports(count) // 2) ** 2)

    def _ports(self, hosts: int) -> int:
        min_ports = next(ports for ports in range(2, 2 * hosts + 2, 2) if ports**3 // 4 >= hosts)
        if self.ports is not None and self.ports < min_ports:
            raise InputError(
                f"network.ports: got {self.ports}, with room for {self.ports**3 // 4} hosts, for {hosts} hosts; "
                f"expected at least {min_ports}, or null"
            )
        return self.ports or min_ports
