"""Rail-optimised topology of servers with several accelerators."""

from __future__ import annotations

import networkx as nx
from pydantic import model_validator

from simdist.compat.deprecation import warn_caller
from simdist.network.topology import Topology, add_link, runs, topologies
from simdist.settings import PositiveInt
from simdist.units import Rate, Seconds


@topologies.register("rail-optimised")
class RailOptimised(Topology):
    """Servers of GPUs that NVLink joins, with network cards on the switches of their rails (``bandwidth`` a card).

    Here a host of the placement is one GPU. Server s holds GPUs s * ``server_size`` to (s + 1) * ``server_size`` - 1,
    joined by NVSwitch. Card c of every server is joined to rail switch c. With as many cards as GPUs, each GPU has its
    own; with fewer, GPUs next to each other share one. There is no spine above the rails: messages to another rail
    change over inside a server (NCCL's PXN), as in the rail-only network of Wang et al., Hot Interconnects 2024. GPUs
    are 2 ``server_latency`` apart within a server, 2 ``latency`` on one rail, and both together otherwise; between a
    GPU and a card that it shares lies a switch, and so a ``server_latency`` more. Two halves of S servers exchange
    ``bandwidth`` * ``cards`` * S / 2. The last server may have empty places.

    Attributes:
        server_size: GPUs of a server.
        cards: network cards of a server, and so rails; null: one for each GPU.
        server_bandwidth: of a GPU's link to its server's switch, each direction. The default is what NCCL reckons with
            for the 18 links of an H100, 20.6 GB/s each (v2.30.7, src/graph/topo.h), where line rate is 25. Of an A100
            it has 12 links of 20 GB/s.
        server_latency: of such a link: two make the shortest hop that NCCL reckons with (src/graph/tuning.cc).
    """

    has_uplinks = True
    topology: str = "rail-optimised"
    server_size: PositiveInt = 8
    cards: PositiveInt | None = None
    server_bandwidth: Rate = 18 * 20.6 * 8e9
    server_latency: Seconds = 0.3e-6

    @model_validator(mode="after")
    def _a_host_is_one_gpu(self) -> RailOptimised:
        if self.workers_per_host > 1:
            warn_caller(
                f"network.workers_per_host puts {self.workers_per_host} workers on each GPU of topology "
                f"{self.topology!r}; set network.server_size for the number of GPUs in a server"
            )
        return self

    @model_validator(mode="after")
    def _cards_are_shared_evenly(self) -> RailOptimised:
        if self.cards is not None and self.server_size % self.cards:
            raise ValueError(
                f"got {self.cards} cards for servers of {self.server_size} GPUs; expected a number that divides these"
            )
        if self._sharing > 1 and self.duplex == "half":
            raise ValueError(
                "got duplex 'half' with cards that GPUs share; expected duplex: full, or a card for each GPU"
            )
        return self

    @property
    def sharing(self) -> str:
        cards = self.server_size // self._sharing
        return f"{cards} such network card{'s' * (cards > 1)} for the {self.server_size} GPUs of a server"

    @property
    def _sharing(self) -> int:
        """How many GPUs share a card."""
        return self.server_size // (self.cards or self.server_size)

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        # before the servers: of two equal paths the one over the sender's own rail comes first, on the first server too
        graph.add_nodes_from(f"rail{rail}" for rail in range(-(-min(hosts, self.server_size) // self._sharing)))
        gpus = list(zip(self.hosts(hosts), self.servers(hosts), strict=True))
        if self._sharing > 1:
            graph.add_nodes_from(f"{server}/card{card}/out" for _, (server, card) in gpus)
        for gpu, (server, card) in gpus:
            if self._sharing == 1:
                self.join_host(graph, gpu, f"rail{card}")
            else:
                self._join_card(graph, gpu, f"{server}/card{card}", f"rail{card}")
            # NVLink carries no packets: what ``mtu`` takes from all links is given back
            add_link(graph, gpu, server, self.server_bandwidth / self.efficiency, self.server_latency)
        return graph

    def _join_card(self, graph: nx.DiGraph[str], gpu: str, card: str, rail: str) -> None:
        """Join a GPU to the card that it shares: a node for each direction, so that no way from GPU to GPU is there."""
        # With a latency on the way to the card, GPUs that share one never reach each other over the rail's switch: that
        # takes as long as NVLink at least, and more hops.
        there, back = f"{card}/out", f"{card}/in"
        up = self.bandwidth if self.upload is None else self.upload
        graph.add_edge(there, rail, bandwidth=up, latency=self.latency, name=f"{card}->{rail}")
        graph.add_edge(rail, back, bandwidth=self.bandwidth, latency=self.latency, name=f"{rail}->{card}")
        graph.add_edge(gpu, there, bandwidth=up, latency=self.server_latency)
        graph.add_edge(back, gpu, bandwidth=self.bandwidth, latency=self.server_latency)

    def hosts(self, count: int) -> tuple[str, ...]:
        return tuple(f"server{index // self.server_size}/gpu{index % self.server_size}" for index in range(count))

    def servers(self, count: int) -> tuple[tuple[str, int], ...]:
        places = (divmod(index, self.server_size) for index in range(count))
        return tuple((f"server{server}", gpu // self._sharing) for server, gpu in places)

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return runs(self.hosts(count), self.server_size)
