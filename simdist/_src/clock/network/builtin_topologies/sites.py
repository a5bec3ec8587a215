"""Topology of several sites, each a GPU cluster with one wide-area uplink."""

from __future__ import annotations

from itertools import groupby, islice

import networkx as nx

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import DerivedRate, Rate, Seconds
from simdist._src.clock.network.builtin_topologies.rail_optimised import H100_SERVER_RATE
from simdist._src.clock.network.topology import Topology, add_link, topologies


@topologies.register("sites")
class Sites(Topology):
    """GPU clusters at several sites; all GPUs of a site share one wide-area uplink and downlink (``bandwidth``).

    Each GPU counts as one host. Site s holds GPUs s * ``site_size`` to (s + 1) * ``site_size`` - 1, in servers of
    ``server_size``; the last site and a site's last server may be partly filled. Each GPU connects to its server's
    NVSwitch, and through its own NIC to the site's switch.

    ``latency`` is the one-way latency between any two sites' switches, so half of the round trip that ``ping`` reports.
    The bisection bandwidth of S sites is ``bandwidth`` * S / 2.

    Attributes:
        site_size: number of GPUs per site.
        server_size: number of GPUs per server.
        server_bandwidth: bandwidth per direction between a GPU and its server's switch. Null uses that of
            ``compute.device``: PCIe 4 for a custom device, and an H100's for ``cpu-core``.
        server_latency: latency between a GPU and its server's switch.
        site_bandwidth: bandwidth per direction between a GPU's NIC and its site's switch.
        site_latency: latency between a GPU's NIC and its site's switch.
        site_sizes: number of GPUs at each site, replacing ``site_size``.
        bandwidths: download rate of each site; a null entry uses ``bandwidth``.
        uploads: upload rate of each site; a null entry uses ``upload``, or else the site's download rate.
        latencies: ``latency`` of each site; the one-way latency between two sites is the mean of their entries.
        server_bandwidths: ``server_bandwidth`` of each site.
    """

    has_uplinks = True
    bandwidth_overrides = ("upload", "uploads", "bandwidths")
    topology: str = "sites"
    site_size: PositiveInt = 8
    server_size: PositiveInt = 8
    server_bandwidth: DerivedRate = None
    server_latency: Seconds = 0.3e-6
    site_bandwidth: Rate = 400e9
    site_latency: Seconds = 1e-6
    site_sizes: tuple[PositiveInt, ...] | None = None
    bandwidths: tuple[Rate | None, ...] | None = None
    uploads: tuple[Rate | None, ...] | None = None
    latencies: tuple[Seconds | None, ...] | None = None
    server_bandwidths: tuple[Rate | None, ...] | None = None

    @property
    def sharing(self) -> str:
        if self.site_sizes or self.site_size == 1:
            return "one uplink per site"
        return f"one such uplink for the {self.site_size} GPUs of a site"

    def get_link(self, site: int) -> tuple[float, float, float]:
        """Return a site's download and upload rates in bit/s, and its latency in seconds."""
        download = self._get_entry("bandwidths", site, self.bandwidth)
        upload = self._get_entry("uploads", site, self.upload or download)
        return download, upload, self._get_entry("latencies", site, self.latency)

    def _get_entry(self, key: str, site: int, default: float) -> float:
        entries: tuple[float | None, ...] | None = getattr(self, key)
        if entries is not None and site >= len(entries):
            raise InputError(f"network.{key}: got {len(entries)} entries for more sites; expected one for each site")
        return default if entries is None or (entry := entries[site]) is None else entry

    def _list_slots(self, count: int) -> list[tuple[int, int]]:
        """Return the site of each GPU, and its index there."""
        if self.site_sizes is None:
            return [divmod(index, self.site_size) for index in range(count)]
        if count > sum(self.site_sizes):
            raise InputError(f"network.site_sizes: got {list(self.site_sizes)}; expected {count} GPUs in total")
        return list(islice(((site, gpu) for site, size in enumerate(self.site_sizes) for gpu in range(size)), count))

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        graph: nx.DiGraph[str] = nx.DiGraph()
        sites = [site for site, _ in self._list_slots(hosts)]
        for site, gpu, (server, _) in zip(sites, self.hosts(hosts), self.servers(hosts), strict=True):
            # NVLink has no packet headers, so cancel the ``mtu`` overhead that is applied to all links.
            rate = (
                self._get_entry("server_bandwidths", site, self.server_bandwidth or H100_SERVER_RATE) / self.efficiency
            )
            add_link(graph, gpu, server, rate, self.server_latency)
            add_link(graph, gpu, f"site{site}", self.site_bandwidth, self.site_latency)
        for site in dict.fromkeys(sites):
            download, upload, latency = self.get_link(site)
            graph.add_edge(f"site{site}", "wan", bandwidth=upload, latency=latency / 2)
            graph.add_edge("wan", f"site{site}", bandwidth=download, latency=latency / 2)
        return graph

    def hosts(self, count: int) -> tuple[str, ...]:
        return tuple(f"{server}/gpu{gpu}" for server, gpu in self.servers(count))

    def servers(self, count: int) -> tuple[tuple[str, int], ...]:
        slots = self._list_slots(count)
        return tuple((f"site{site}/server{gpu // self.server_size}", gpu % self.server_size) for site, gpu in slots)

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        return tuple(tuple(hosts) for _, hosts in groupby(self.hosts(count), lambda host: host.partition("/")[0]))
