"""Tree topology."""

from __future__ import annotations

from typing import Annotated

import networkx as nx
from pydantic import AfterValidator

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.clock.network.topology import Topology, group_consecutive_hosts, topologies


def _check_arity(value: int) -> int:
    if value < 2:
        raise ValueError(f"got {value!r}; expected at least 2 branches")
    return value


@topologies.register("tree")
class Tree(Topology):
    """A tree of switches with hosts as leaves; each node has its own uplink and downlink to its parent.

    Host i is leaf i of the smallest tree whose ``arity`` ** depth leaves fit all hosts; empty branches are omitted. The
    uplink of a switch l levels above the hosts has ``growth`` ** l times the host bandwidth. A ``growth`` of 1 gives a
    plain tree, and a ``growth`` of ``arity`` gives the fat tree of Leiserson, IEEE Trans. Computers, 1985.

    Hosts whose paths meet at level l are 2 l hops of ``latency`` apart. A full tree with even ``arity`` has a bisection
    bandwidth of ``bandwidth`` * ``growth`` ** (depth - 1) * ``arity`` / 2.

    Attributes:
        arity: number of children per switch, at least 2.
        growth: bandwidth of each link relative to the links one level below it.
    """

    has_uplinks = True
    topology: str = "tree"
    arity: Annotated[PositiveInt, AfterValidator(_check_arity)] = 4
    growth: PositiveFloat = 1.0

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        below, level, widening = self.hosts(hosts), 0, 1.0
        while len(below) > 1 or level == 0:
            level += 1
            above = tuple(f"switch{level}.{index}" for index in range(-(-len(below) // self.arity)))
            for index, node in enumerate(below):
                self.join_host(graph, node, above[index // self.arity], widening)
            below, widening = above, widening * self.growth
        return graph

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return group_consecutive_hosts(self.hosts(count), self.arity)
