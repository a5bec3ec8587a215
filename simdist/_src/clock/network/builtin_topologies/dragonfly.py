"""Dragonfly topology."""

from __future__ import annotations

from itertools import combinations

import networkx as nx

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import LINK_LIMIT
from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import Rate, Seconds
from simdist._src.clock.network.topology import Topology, add_link, group_consecutive_hosts, topologies


@topologies.register("dragonfly")
class Dragonfly(Topology):
    """A dragonfly: each host has an uplink and downlink to a router, and each pair of router groups has one link.

    Follows Kim, Dally, Scott & Abts, ISCA 2008. A group has a = ``routers`` fully connected routers, each with p =
    ``hosts_per_router`` hosts and h = ``global_links`` links to other groups. The load is balanced for a = 2 p = 2 h,
    and at most a h + 1 groups fit. Hosts fill the routers in order, and the last group has all its routers even if some
    are unused.

    With g groups, global link c of group i leads from router c // h to group (i + c + 1) mod g (the relative
    arrangement of Hastings et al., Cluster 2015). If g < a h + 1, the last global links are unused. Besides the two
    host links, a shortest path has at most one local, one global and another local link. Its latency is 4 ``latency`` +
    ``global_latency``, unless a detour through a third group is shorter. The bisection bandwidth is
    ``global_bandwidth`` * floor(g/2) * ceil(g/2).

    Attributes:
        routers: number of routers per group.
        hosts_per_router: maximum number of hosts per router.
        global_links: number of links from each router to other groups.
        groups: number of groups; null uses as many as the hosts need.
        local_bandwidth: bandwidth of links within a group, whose latency is ``latency``; null uses ``bandwidth``.
        global_bandwidth: bandwidth of links between groups; null uses ``bandwidth``.
        global_latency: latency of links between groups; null uses ``latency``.
    """

    has_uplinks = True
    topology: str = "dragonfly"
    routers: PositiveInt = 4
    hosts_per_router: PositiveInt = 2
    global_links: PositiveInt = 2
    groups: PositiveInt | None = None
    local_bandwidth: Rate | None = None
    global_bandwidth: Rate | None = None
    global_latency: Seconds | None = None

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        groups = self._groups(hosts)
        LINK_LIMIT.check(2 * hosts + groups * self.routers**2 + groups**2, f"network.routers {self.routers}")
        graph: nx.DiGraph[str] = nx.DiGraph()
        for index, host in enumerate(self.hosts(hosts)):
            group, router = divmod(index // self.hosts_per_router, self.routers)
            self.join_host(graph, host, f"router{group}.{router}")
        for group in range(groups):
            routers = [f"router{group}.{router}" for router in range(self.routers)]
            graph.add_nodes_from(routers)
            for one, other in combinations(routers, 2):
                add_link(graph, one, other, self.local_bandwidth or self.bandwidth, self.latency)
        rate = self.global_bandwidth or self.bandwidth
        latency = self.latency if self.global_latency is None else self.global_latency
        for here, there in combinations(range(groups), 2):
            add_link(
                graph,
                self._gateway_router(here, there, groups),
                self._gateway_router(there, here, groups),
                rate,
                latency,
            )
        return graph

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return group_consecutive_hosts(self.hosts(count), self.routers * self.hosts_per_router)

    def _gateway_router(self, group: int, to: int, groups: int) -> str:
        """Return the router in ``group`` that has the global link to group ``to``."""
        channel = (to - group - 1) % groups
        return f"router{group}.{channel // self.global_links}"

    def _groups(self, hosts: int) -> int:
        group_size = self.routers * self.hosts_per_router
        needed, max_groups = -(-hosts // group_size), self.routers * self.global_links + 1
        groups = self.groups or needed
        if needed > max_groups:
            raise InputError(
                f"got {hosts} hosts for a dragonfly of at most {max_groups} groups (routers * global_links + 1) of "
                f"{group_size} hosts (routers * hosts_per_router); expected at most {max_groups * group_size} hosts, "
                f"or larger numbers than network.routers={self.routers}, network.global_links={self.global_links} and "
                f"network.hosts_per_router={self.hosts_per_router}"
            )
        if not needed <= groups <= max_groups:
            raise InputError(
                f"network.groups: got {groups} groups of {group_size} hosts for {hosts} hosts; expected from {needed} "
                f"to {max_groups}, which is routers * global_links + 1"
            )
        return groups
