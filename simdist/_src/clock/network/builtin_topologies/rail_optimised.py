"""Rail-optimized topology of multi-GPU servers."""

from __future__ import annotations

import networkx as nx
from pydantic import model_validator

from simdist._src.base.errors import warn_caller
from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import DerivedRate, Seconds
from simdist._src.clock.network.topology import Topology, add_link, group_consecutive_hosts, topologies

#: NCCL's bit/s for an H100: 18 links of 20.6 GB/s (v2.30.7, src/graph/topo.h; the line rate is 25 GB/s).
H100_SERVER_RATE = 18 * 20.6 * 8e9


@topologies.register("rail-optimised")
class RailOptimised(Topology):
    """Multi-GPU servers with NVLink inside and one switch per rail between them; ``bandwidth`` is per NIC.

    For placement, each GPU counts as one host. Server s holds GPUs s * ``server_size`` to (s + 1) * ``server_size`` -
    1, connected by NVSwitch; the last server may be partly filled. Rail c is NIC c of every server and the switch that
    connects them. With fewer NICs than GPUs, adjacent GPUs share one. No spine switch joins the rails, so traffic
    changes rails inside a server (NCCL's PXN), as in the rail-only network of Wang et al., Hot Interconnects 2024.

    The latency between GPUs is 2 ``server_latency`` within a server, 2 ``latency`` on the same rail, and the sum of
    both otherwise. A shared NIC sits behind a switch, which adds one ``server_latency``. The bisection bandwidth of S
    servers is ``bandwidth`` * ``cards`` * S / 2.

    Attributes:
        server_size: number of GPUs per server.
        cards: number of NICs per server, and thus of rails; null means one per GPU.
        server_bandwidth: bandwidth per direction between a GPU and its server's switch. Null uses that of
            ``compute.device``: PCIe 4 for a custom device, and an H100's for ``cpu-core``.
        server_latency: latency between a GPU and its server's switch. The default is half of the shortest hop in NCCL's
            model (src/graph/tuning.cc).
    """

    has_uplinks = True
    topology: str = "rail-optimised"
    server_size: PositiveInt = 8
    cards: PositiveInt | None = None
    server_bandwidth: DerivedRate = None
    server_latency: Seconds = 0.3e-6

    @model_validator(mode="after")
    def _warn_shared_gpus(self) -> RailOptimised:
        if self.workers_per_host > 1:
            warn_caller(
                f"network.workers_per_host puts {self.workers_per_host} workers on each GPU of topology "
                f"{self.topology!r}; set network.server_size for the number of GPUs in a server"
            )
        return self

    @model_validator(mode="after")
    def _check_cards(self) -> RailOptimised:
        if self.cards is not None and self.server_size % self.cards:
            raise ValueError(
                f"got {self.cards} cards for servers of {self.server_size} GPUs; expected a divisor of server_size"
            )
        if self._gpus_per_card > 1 and self.duplex == "half":
            raise ValueError(
                "got duplex 'half' with cards that GPUs share; expected duplex: full, or a card for each GPU"
            )
        return self

    @property
    def sharing(self) -> str:
        cards = self.server_size // self._gpus_per_card
        return f"{cards} such network card{'s' * (cards > 1)} for the {self.server_size} GPUs of a server"

    @property
    def _gpus_per_card(self) -> int:
        return self.server_size // (self.cards or self.server_size)

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        # Add the rails before the servers, so that ties between paths favor the sender's rail on every server.
        graph.add_nodes_from(f"rail{rail}" for rail in range(-(-min(hosts, self.server_size) // self._gpus_per_card)))
        gpus = list(zip(self.hosts(hosts), self.servers(hosts), strict=True))
        if self._gpus_per_card > 1:
            graph.add_nodes_from(f"{server}/card{card}/out" for _, (server, card) in gpus)
        for gpu, (server, card) in gpus:
            if self._gpus_per_card == 1:
                self.join_host(graph, gpu, f"rail{card}")
            else:
                self._join_card(graph, gpu, f"{server}/card{card}", f"rail{card}")
            # NVLink has no packet headers, so cancel the ``mtu`` overhead that is applied to all links.
            add_link(
                graph, gpu, server, (self.server_bandwidth or H100_SERVER_RATE) / self.efficiency, self.server_latency
            )
        return graph

    def _join_card(self, graph: nx.DiGraph[str], gpu: str, card: str, rail: str) -> None:
        """Connect a GPU to a shared NIC, using one node per direction so that the NIC cannot relay between GPUs."""
        # The GPU-to-NIC latency keeps traffic between GPUs on one NIC off the rail switch: that path is never faster
        # than NVLink and has more hops.
        egress, ingress = f"{card}/out", f"{card}/in"
        up = self.bandwidth if self.upload is None else self.upload
        graph.add_edge(egress, rail, bandwidth=up, latency=self.latency, name=f"{card}->{rail}")
        graph.add_edge(rail, ingress, bandwidth=self.bandwidth, latency=self.latency, name=f"{rail}->{card}")
        graph.add_edge(gpu, egress, bandwidth=up, latency=self.server_latency)
        graph.add_edge(ingress, gpu, bandwidth=self.bandwidth, latency=self.server_latency)

    def hosts(self, count: int) -> tuple[str, ...]:
        return tuple(f"server{index // self.server_size}/gpu{index % self.server_size}" for index in range(count))

    def servers(self, count: int) -> tuple[tuple[str, int], ...]:
        slots = (divmod(index, self.server_size) for index in range(count))
        return tuple((f"server{server}", gpu // self._gpus_per_card) for server, gpu in slots)

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return group_consecutive_hosts(self.hosts(count), self.server_size)
