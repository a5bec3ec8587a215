"""The base class and registry of network topologies."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import deque
from typing import Annotated, Any, ClassVar, Literal

import networkx as nx
import numpy as np
from pydantic import AfterValidator, model_validator

from simdist._src.base.errors import InputError, warn_caller
from simdist._src.base.settings import NonNegativeInt, is_built_in
from simdist._src.base.settings.registry import Registry, to_absolute_import_path
from simdist._src.base.settings.units import Rate, Seconds
from simdist._src.clock.network.link_settings import LinkSettings
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.placement import PlacementSettings
from simdist._src.clock.network.routing import RoutingPolicy

#: With their threads, settings and workers. Every row of a ranking is replayed on the same few dozen networks.
_recent_networks = deque[tuple[object, Network]](maxlen=64)
#: Larger networks keep so many routes alive that only the latest few are kept.
_MAX_SMALL_WORKERS = 256
_recent_large_networks = deque[tuple[object, Network]](maxlen=4)
#: Close to 1, so that a setting that caps rates (topology ``file``) selects only the links that are at the cap.
_PROBE_FACTOR = 0.9999


class Topology(PlacementSettings, LinkSettings, ABC):
    """Base class of network topologies, which define the hosts, switches and links of a scenario.

    Attributes:
        topology: registered name of the topology.
        bandwidth: bandwidth in bit/s per direction of the topology's main links (see the topology's description).
        upload: bandwidth of the main links from the hosts toward the network, if it differs from ``bandwidth``.
        latency: one-way latency of each main link in seconds.
        routing: ``shortest`` uses the first shortest path for each pair of hosts; ``ecmp`` spreads the pairs over all
            paths with equal latency and hop count.
        ecmp_seed: seed for the assignment of host pairs to paths under ``ecmp``.
        collectives: collective algorithm, or a profile that selects one per collective (``simdist list collectives``).
        mode: ``simulated`` runs as fast as possible; ``paced`` delays transfers so that wall-clock time follows
            simulated time.
    """

    #: Whether links have a host side and a network side, so that ``upload`` applies.
    has_uplinks: ClassVar[bool] = False
    #: Whether links define their own bandwidth and latency, so that the settings of those names only act as limits. If
    #: so, their values are not carried over when a scenario switches to this topology.
    has_own_links: ClassVar[bool] = False
    #: Settings that replace ``bandwidth`` on some links. Those links still count as the slow links.
    bandwidth_overrides: ClassVar[tuple[str, ...]] = ("upload",)

    topology: str
    bandwidth: Rate = 1e9
    upload: Rate | None = None
    latency: Seconds = 50e-6
    routing: RoutingPolicy = "shortest"
    ecmp_seed: NonNegativeInt = 0
    collectives: Annotated[str, AfterValidator(to_absolute_import_path)] = "ring"
    mode: Literal["simulated", "paced"] = "simulated"

    @model_validator(mode="after")
    def _check_upload(self) -> Topology:
        if self.upload is not None and not self.has_uplinks:
            raise ValueError(
                f"got upload with topology {self.topology!r}, whose links do not lead from hosts to a network; "
                "expected upload: null, or a topology such as 'star'"
            )
        return self

    @model_validator(mode="after")
    def _warn_unused_host_settings(self) -> Topology:
        inside = ("host_bandwidth_per_worker", "host_bandwidth_shared", "host_latency")
        given = [key for key in inside if getattr(self, key)]
        if given and self.workers_per_host == 1 and isinstance(self.placement, str):
            warn_caller(
                f"network.{given[0]} has no effect because no two workers share a host; set "
                "network.workers_per_host, or use topology 'rail-optimised' with server_bandwidth"
            )
        return self

    @abstractmethod
    def graph(self, hosts: int) -> nx.DiGraph[str]:
        """Build the directed graph whose nodes are hosts and switches and whose edges are links.

        Each edge has ``bandwidth`` (bit/s), ``latency`` (s), and optionally ``name`` and ``duplex`` (``full``, or
        ``half`` if both directions share the bandwidth).

        Args:
            hosts: number of hosts. It equals the number of workers unless the placement settings change it.

        Raises:
            InputError: if the topology does not support this number of hosts.
        """

    def hosts(self, count: int) -> tuple[str, ...]:
        """Return the node names of ``count`` hosts in placement order."""
        return tuple(f"host{host}" for host in range(count))

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        """Partition the hosts into groups of nearby hosts. By default, all hosts form one group."""
        return (self.hosts(count),)

    def servers(self, count: int) -> tuple[tuple[str, int], ...]:
        """Return the (server name, NIC index) of each host.

        By default, each host is a server with one NIC. Topologies whose hosts are single GPUs put several on a server.
        """
        return tuple((host, 0) for host in self.hosts(count))

    def network(self, workers: int) -> Network:
        """Build the :class:`Network` for the given number of workers.

        Raises:
            InputError: if a worker's host is missing or unreachable, or the topology does not support this size.
        """
        # Files and users' code may give another network for the same settings.
        if self.has_own_links or self.trace is not None or not is_built_in(self):
            return self._build_network(workers)
        orders = [list(value) for value in vars(self).values() if isinstance(value, dict)]  # which == ignores
        key = threading.get_ident(), type(self), workers, vars(self), orders  # networks search for routes on demand
        recent = _recent_networks if workers <= _MAX_SMALL_WORKERS else _recent_large_networks
        for known, network in tuple(recent):
            if known == key:
                return network
        network = self._build_network(workers)
        recent.append((key, network))
        return network

    def _build_network(self, workers: int) -> Network:
        count = self.hosts_needed(workers)
        graph, hosts = self.graph(count), self.hosts(count)
        if not isinstance(graph, nx.DiGraph):
            raise InputError(
                f"got {type(graph).__name__} from graph({count}) of topology {self.topology!r}; expected it to return "
                "a networkx.DiGraph"
            )
        if len(hosts) != count:
            raise InputError(
                f"got {len(hosts)} hosts from hosts({count}) of topology {self.topology!r}; expected {count}"
            )
        cluster_of = {host: index for index, cluster in enumerate(self.clusters(count)) for host in cluster}
        if missing := [host for host in hosts if host not in cluster_of]:
            raise InputError(
                f"got clusters({count}) of topology {self.topology!r} without the host {missing[0]!r}; expected all "
                "hosts"
            )
        host_indices = self.place(workers, [cluster_of[host] for host in hosts])
        placed, servers = [hosts[host] for host in host_indices], self.servers(count)
        if len(set(cluster_of.values())) == 1:
            # With a single cluster, the workers of each host form an island.
            cluster_of = {host: index for index, host in enumerate(cluster_of)}
        return Network(
            graph,
            placed,
            links=self,
            routing=self.routing,
            ecmp_seed=self.ecmp_seed,
            islands=[cluster_of[host] for host in placed],
            servers=[servers[host] for host in host_indices],
            slow=self._find_slow_links(workers) if self.trace and self.trace.link is None else frozenset(),
        )

    def _find_slow_links(self, workers: int) -> frozenset[int]:
        untraced = self.model_copy(update={"trace": None})
        return find_links(untraced, untraced.network(workers))

    def join_host(self, graph: nx.DiGraph[str], host: str, switch: str, widening: float = 1.0) -> None:
        """Connect a host to a switch with an uplink (``upload``) and a downlink (``bandwidth``).

        Both bandwidths are multiplied by ``widening``, for example to give the upper levels of a tree faster links.
        """
        upload = self.bandwidth if self.upload is None else self.upload
        graph.add_edge(host, switch, bandwidth=upload * widening, latency=self.latency)
        graph.add_edge(switch, host, bandwidth=self.bandwidth * widening, latency=self.latency)


topologies: Registry[type[Topology]] = Registry("topology")


def find_links(
    topology: Topology, network: Network, key: str = "bandwidth", only: float | None = None
) -> frozenset[int]:
    """Return the indices of the links whose bandwidth is set by the topology setting ``key``.

    They are found by rebuilding the network with that setting slightly lowered. This works for any user-defined
    topology, and it excludes links that merely have the same rate.

    Args:
        topology: the settings that ``network`` was built from.
        key: a field of the topology that holds a rate or a matrix of rates, or ``speed`` for all links.
        only: selects one of the setting's rates, if they differ by direction or site.
    """
    lowered = scale_rates(topology, key, _PROBE_FACTOR, only)
    try:
        probe = topology.model_copy(update={**lowered, "trace": None, "jitter": None}).network(network.workers)
    except Exception:  # a user-defined topology may accept only certain rates, which must not fail its run
        return frozenset()
    if probe.links != network.links:
        return frozenset()
    return frozenset(np.flatnonzero(probe.capacities < network.capacities).tolist())


def scale_rates(topology: Topology, key: str, factor: float, only: float | None = None) -> dict[str, Any]:
    """Return the field values that multiply the rates of the links of the setting ``key`` by ``factor``.

    Args:
        only: if given, other rates stay as they are.
    """
    if key == "speed":
        return {key: (topology.speed or 1.0) * factor}

    def scale(rate: Any) -> Any:
        if isinstance(rate, tuple):
            return tuple(map(scale, rate))
        return rate if rate is None or only not in (None, rate) else rate * factor

    keys = (key, *topology.bandwidth_overrides) if key == "bandwidth" else (key,)
    return {name: scale(getattr(topology, name, None)) for name in keys}


def add_link(graph: nx.DiGraph[str], one: str, other: str, bandwidth: float, latency: float) -> None:
    """Connect two nodes with a full-duplex link, given its bandwidth in bit/s and latency in seconds."""
    graph.add_edge(one, other, bandwidth=bandwidth, latency=latency)
    graph.add_edge(other, one, bandwidth=bandwidth, latency=latency)


def group_consecutive_hosts(hosts: tuple[str, ...], size: int) -> tuple[tuple[str, ...], ...]:
    """Split hosts into consecutive groups of ``size``; the last group may be smaller."""
    return tuple(hosts[first : first + size] for first in range(0, len(hosts), size))
