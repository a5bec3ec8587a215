"""Torus topology."""

from __future__ import annotations

import math
from itertools import product

import networkx as nx

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("torus")
class Torus(Topology):
    """A torus: each host has a link to its neighbors in every dimension of a grid that wraps around.

    The coordinates of host i are its mixed-radix digits, with the last dimension varying fastest. Two hosts at offset d
    in a dimension of size k are min(d, k - d) hops of ``latency`` apart, summed over the dimensions. For n hosts and an
    even largest dimension k, 2 n / k links cross the bisection, or n / 2 if k = 2, where neighbors share a single link.

    See Dally & Towles, Principles and Practices of Interconnection Networks, 2004, chapter 5. TPU pods are 2D and 3D
    tori (Jouppi et al., ISCA 2023).

    Attributes:
        dims: size of each dimension; the product must equal the number of hosts. null uses the most nearly square 2D
            grid.
    """

    topology: str = "torus"
    dims: tuple[PositiveInt, ...] | None = None

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        dims = self._dims(hosts)
        coordinates = list(product(*(range(size) for size in dims)))
        host_at = dict(zip(coordinates, self.hosts(hosts), strict=True))
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from(host_at.values())
        for coordinate in coordinates:
            for axis, size in enumerate(dims):
                neighbor = (*coordinate[:axis], (coordinate[axis] + 1) % size, *coordinate[axis + 1 :])
                if neighbor != coordinate:
                    add_link(graph, host_at[coordinate], host_at[neighbor], self.bandwidth, self.latency)
        return graph

    def _dims(self, hosts: int) -> tuple[int, ...]:
        square = max(size for size in range(1, math.isqrt(hosts) + 1) if hosts % size == 0)
        dims = self.dims or (hosts // square, square)
        if math.prod(dims) != hosts:
            raise InputError(
                f"network.dims: got {list(dims)}, {math.prod(dims)} positions for {hosts} hosts; expected sizes that "
                f"multiply to {hosts}, such as [{hosts // square}, {square}], or network.host_count={math.prod(dims)}"
            )
        return dims
