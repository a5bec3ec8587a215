"""Wide-area topology: sites with a latency and a bandwidth for every pair."""

from __future__ import annotations

from itertools import permutations
from typing import Annotated, TypeAlias, TypeVar

import networkx as nx
from pydantic import Field, model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Coerced, PositiveInt
from simdist._src.base.settings.units import Rate, Seconds
from simdist._src.clock.network.topology import Topology, add_link, topologies

T = TypeVar("T")
Matrix: TypeAlias = Coerced[tuple[tuple[T | None, ...], ...]]


@topologies.register("wan")
class Wan(Topology):
    """Sites of hosts, with a wide-area link of its own bandwidth and latency between each pair of sites.

    Each host connects to its site's router with ``local_bandwidth`` and ``local_latency``. All traffic from one
    site to another shares one link. Hosts are numbered site by site, in the given order.

    A path takes 2 ``local_latency`` within a site, plus the wide-area link's latency between sites. A route through
    a third site is used if it is shorter, since Internet latencies can violate the triangle inequality (Savage et
    al., SIGCOMM 1999). The bisection bandwidth is the sum over the links between the two halves. Yuan et al., NeurIPS
    2022 (Decentralized Training of Foundation Models in Heterogeneous Environments) publish suitable matrices.

    Attributes:
        regions: number of hosts in each site, keyed by site name.
        bandwidths: matrix of bit/s from each site (row) to each site (column), in the order of ``regions``. A null
            entry means no link, and the diagonal must be null. If omitted, all links use ``bandwidth``.
        latencies: matrix of latencies in seconds, laid out like ``bandwidths``. If omitted, all links use ``latency``.
        local_bandwidth: bandwidth per direction between a host and its site's router.
        local_latency: latency between a host and its site's router.
    """

    bandwidth_overrides = ("bandwidths",)
    topology: str = "wan"
    regions: Annotated[dict[str, PositiveInt], Field(min_length=1)]
    bandwidths: Matrix[Rate] | None = None
    latencies: Matrix[Seconds] | None = None
    local_bandwidth: Rate = 10e9
    local_latency: Seconds = 50e-6

    @model_validator(mode="after")
    def _check_matrices(self) -> Wan:
        names = list(self.regions)
        for key, matrix in (("bandwidths", self.bandwidths), ("latencies", self.latencies)):
            if matrix is None:
                continue
            shape = [len(matrix), *sorted({len(row) for row in matrix})]
            if shape != [len(names)] * 2:
                raise ValueError(
                    f"got {key} with {len(matrix)} rows of {', '.join(map(str, shape[1:]))} for {len(names)} sites; "
                    f"expected one row and one column for each of {', '.join(names)}"
                )
            for name, row, index in zip(names, matrix, range(len(names)), strict=True):
                if row[index] is not None:
                    raise ValueError(
                        f"got {row[index]!r} in {key} from {name!r} to itself; expected null: use local_bandwidth and "
                        "local_latency for links within a site"
                    )
        for one, other in permutations(range(len(names)), 2):
            absent = [matrix[one][other] is None for matrix in (self.bandwidths, self.latencies) if matrix is not None]
            if len(set(absent)) > 1:
                raise ValueError(
                    f"got only one of bandwidth and latency from {names[one]!r} to {names[other]!r}; expected both, or "
                    "null in both matrices for no link"
                )
        return self

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        names = list(self.regions)
        for region, cluster in zip(names, self.clusters(hosts), strict=True):
            for host in cluster:
                add_link(graph, host, region, self.local_bandwidth, self.local_latency)
        for one, other in permutations(range(len(names)), 2):
            bandwidth = self.bandwidth if self.bandwidths is None else self.bandwidths[one][other]
            latency = self.latency if self.latencies is None else self.latencies[one][other]
            if bandwidth is not None and latency is not None:
                graph.add_edge(names[one], names[other], bandwidth=bandwidth, latency=latency)
        return graph

    def hosts(self, count: int) -> tuple[str, ...]:
        return tuple(host for cluster in self.clusters(count) for host in cluster)

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        total = sum(self.regions.values())
        if total != count:
            raise InputError(
                f"network.regions: got {self.regions}, {total} hosts, for {count} hosts; expected sites with {count} "
                f"hosts in total, or network.host_count={total}"
            )
        return tuple(tuple(f"{region}/host{host}" for host in range(size)) for region, size in self.regions.items())
