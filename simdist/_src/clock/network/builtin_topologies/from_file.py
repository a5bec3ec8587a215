"""Topology from a file: GraphML, node-link JSON or YAML."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import networkx as nx
from pydantic import BeforeValidator

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.key_matching import normalize_key
from simdist._src.base.settings import AbsolutePath, PositiveFloat
from simdist._src.base.settings.units import Rate, Seconds
from simdist._src.clock.network.graph_link_attributes import (
    LinkDefaults,
    check_unitless_values,
    read_coordinates,
    read_link_bandwidth,
    read_link_latency,
)
from simdist._src.clock.network.graph_reader import read_graph
from simdist._src.clock.network.topology import Topology, topologies
from simdist._src.clock.network.traces.columns import RateUnit, TimeUnit, parse_rate_unit, parse_time_unit

#: A node ID or label. Integers are accepted because YAML parses numeric IDs as numbers.
_Node = Annotated[str, BeforeValidator(lambda node: str(node) if type(node) is int else node)]


@topologies.register("file")
class FromFile(Topology):
    """A network read from a GraphML (``.graphml``), node-link JSON (``.json``) or YAML (``.yaml``) file.

    Each link has a ``bandwidth`` (bit/s, or a string such as ``"10Gbit/s"``), a ``latency`` (seconds, or a string such
    as ``"5ms"``), and optionally ``duplex`` (``full`` or ``half``) and ``name``. Links in an undirected file apply in
    both directions. Internet Topology Zoo attributes are also supported
    (:mod:`simdist._src.clock.network.graph_link_attributes`).

    Routes are shortest paths, so cycles are allowed. Parallel links are merged and their bandwidths summed, as in link
    aggregation (IEEE 802.1AX). JSON and YAML files must set ``multigraph: true`` to have parallel links.

    In GraphML and JSON, host i is the node whose ``worker`` attribute contains i (a number, or a list such as
    ``"0,1"``), or else the node named ``host<i>`` or ``worker<i>``. The ``cluster`` attribute groups nearby hosts. YAML
    files list the hosts explicitly::

        hosts: {europe: [paris, rome], america: [boston]}   # clusters; or just a list
        switches: [atlantic]
        links:
          - {from: paris, to: atlantic, bandwidth: 1Gbit/s, latency: 5ms}

    Attributes:
        path: path of the network file.
        host_nodes: IDs or unique labels of the host nodes, in worker order. Overrides the file; extra entries are
            ignored.
        bandwidth: upper limit on the bandwidth of every link in bit/s (default: effectively unlimited).
        latency: lower limit on the latency of every link in seconds.
        unit: unit of bandwidths given as plain numbers, such as ``Mbit/s`` or ``Gbit/s``; None means bit/s.
        time_unit: unit of latencies given as plain numbers, such as ``ms`` or ``us``; None means seconds.
        default_bandwidth: bandwidth in bit/s of links that specify none.
        default_latency: latency in seconds of links that specify none and get none from ``propagation_speed``.
        propagation_speed: signal speed in m/s (2e8 in fiber), used to derive missing latencies from the great-circle
            distance between nodes with ``Latitude`` and ``Longitude`` in degrees.
    """

    has_own_links = True
    topology: str = "file"
    path: AbsolutePath
    host_nodes: tuple[_Node, ...] | None = None
    bandwidth: Rate = 1e30
    latency: Seconds = 0.0
    unit: RateUnit | None = None
    time_unit: TimeUnit | None = None
    default_bandwidth: Rate | None = None
    default_latency: Seconds | None = None
    propagation_speed: PositiveFloat | None = None

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        file_graph = read_graph(Path(self.path))
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from((str(node), data) for node, data in file_graph.nodes(data=True))
        for (one, other), link in self._links(file_graph).items():
            graph.add_edge(one, other, **link)
            if not file_graph.is_directed():
                graph.add_edge(other, one, **link)
                if link.get("duplex", self.duplex) == "full" and "name" in link:
                    graph[other][one]["name"] = f"{link['name']} back"
        return graph

    def hosts(self, count: int) -> tuple[str, ...]:
        graph = read_graph(Path(self.path))
        if self.host_nodes is not None:
            return self._resolve_host_nodes(graph, count)
        placed: dict[int, str] = {}
        for node, data in graph.nodes(data=True):
            for host in _parse_host_indices(data.get("worker"), f"node {str(node)!r} of {self.path}"):
                if host in placed:
                    raise InputError(
                        f"got worker {host} on two nodes of {self.path}, {placed[host]!r} and {str(node)!r}; "
                        "expected one"
                    )
                placed[host] = str(node)
        nodes = {str(node): str(node) for node in graph}
        folded = {normalize_key(node): node for node in nodes}
        for host in range(count):
            names = (f"host{host}", f"worker{host}")
            named = (known[name] for known in (nodes, folded) for name in names if name in known)
            if placed.setdefault(host, next(named, "")) == "":
                raise InputError(
                    f"got no node for host {host} of {count} in {self.path}; expected a node named 'host{host}' or "
                    f"'worker{host}', a node with the attribute worker={host}, {count} hosts in a YAML file, or "
                    f"network.host_nodes: [{', '.join(list(map(str, graph))[:2])}, ...]"
                )
        return tuple(placed[host] for host in range(count))

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        cluster_of = {str(node): data.get("cluster") for node, data in read_graph(Path(self.path)).nodes(data=True)}
        clusters: dict[Any, list[str]] = {}
        for host in dict.fromkeys(self.hosts(count)):
            clusters.setdefault(cluster_of.get(host), []).append(host)
        return tuple(map(tuple, clusters.values()))

    def _resolve_host_nodes(self, graph: nx.Graph[Any], count: int) -> tuple[str, ...]:
        """Resolve the first ``count`` entries of ``host_nodes`` to node IDs, matching by ID or label."""
        assert self.host_nodes is not None
        if len(self.host_nodes) < count:
            raise InputError(
                f"got {len(self.host_nodes)} network.host_nodes for {count} hosts; expected {count} or more"
            )
        by_label: dict[str, list[str]] = {}
        for node, data in graph.nodes(data=True):
            by_label.setdefault(str(data.get("label", node)), []).append(str(node))
        nodes = set(map(str, graph))
        hosts = []
        for name in self.host_nodes[:count]:
            ids = [name] if name in nodes else by_label.get(name, [])
            if len(ids) != 1:
                got = f"is the label of the nodes {', '.join(ids)}" if ids else "is not among its nodes"
                hint = "" if ids else suggest(name, [*nodes, *by_label])
                raise InputError(
                    f"network.host_nodes: got {name!r}, which {got} in {self.path}; expected a node's id or a unique "
                    f"label.{hint}"
                )
            hosts += ids
        return tuple(hosts)

    def _links(self, file_graph: nx.Graph[Any]) -> dict[tuple[str, str], dict[str, Any]]:
        """Return validated link attributes keyed by endpoint pair, with one entry per pair in an undirected file."""
        defaults = LinkDefaults(
            self.default_bandwidth,
            self.default_latency,
            self.propagation_speed,
            None if self.unit is None else parse_rate_unit(self.unit),
            None if self.time_unit is None else parse_time_unit(self.time_unit),
        )
        nodes = dict(file_graph.nodes(data=True))
        if defaults.speed is not None and not any(
            read_coordinates(data, f"of a node of {self.path}") for data in nodes.values()
        ):
            raise InputError(
                f"got network.propagation_speed with {self.path}, in which no node has Latitude and Longitude; "
                "expected node coordinates, or network.default_latency"
            )
        links: dict[tuple[str, str], dict[str, Any]] = {}
        missing: dict[str, list[str]] = {"bandwidth": [], "latency": []}
        named = []
        for one, other, data in file_graph.edges(data=True):
            where = f"link {str(one)!r} - {str(other)!r} of {self.path}"
            named.append((where, data))
            if one == other:
                raise InputError(
                    f"got a link from {str(one)!r} to itself in {self.path}; expected links between two nodes"
                )
            if data.get("duplex", "full") not in ("full", "half"):
                raise InputError(f"got duplex {data['duplex']!r} on {where}; expected 'full' or 'half'")
            bandwidth = read_link_bandwidth(data, where, defaults)
            latency = read_link_latency(data, nodes[one], nodes[other], where, defaults)
            if bandwidth is None:
                label = f" (LinkLabel {data['LinkLabel']!r})" if "LinkLabel" in data else ""
                missing["bandwidth"].append(where + label)
            if latency is None:
                missing["latency"].append(where)
            if bandwidth is None or latency is None:
                continue
            link: dict[str, Any] = {key: data[key] for key in ("duplex", "name") if key in data}
            link |= {"bandwidth": min(self.bandwidth, bandwidth), "latency": max(self.latency, latency)}
            ends = (str(one), str(other))
            if not file_graph.is_directed() and ends[::-1] in links:
                ends = ends[::-1]
            links[ends] = _merge_parallel(links[ends], link, where) if ends in links else link
        for attribute, locations in missing.items():
            if locations:
                raise _missing_attribute_error(attribute, locations, file_graph.number_of_edges())
        check_unitless_values(named, defaults)
        return links


def _merge_parallel(one: dict[str, Any], other: dict[str, Any], where: str) -> dict[str, Any]:
    """Merge two parallel links by summing their bandwidths; their latency and duplex mode must match."""
    for key in ("latency", "duplex"):
        if one.get(key) != other.get(key):
            raise InputError(
                f"got parallel links with {key} {one.get(key)!r} and {other.get(key)!r} on {where}; expected equal "
                "values, so that the links can be merged by summing their bandwidths, or an intermediate node on one "
                "of them"
            )
    names = [link["name"] for link in (one, other) if "name" in link]
    return one | {"bandwidth": one["bandwidth"] + other["bandwidth"]} | ({"name": " + ".join(names)} if names else {})


def _missing_attribute_error(what: str, locations: list[str], links: int) -> InputError:
    """Build the error for links that have no bandwidth or no latency."""
    more = "" if len(locations) == 1 else f", nor on {len(locations) - 1} more of its {links} links"
    example = {"bandwidth": "10Gbit/s", "latency": "5ms"}[what]
    distance = (
        ", or network.propagation_speed: 2e8 where nodes have Latitude and Longitude" if what == "latency" else ""
    )
    return InputError(
        f'got no {what} on {locations[0]}{more}; expected one such as {what}="{example}", or network.default_{what} '
        f"for links that specify none{distance}"
    )


def _parse_host_indices(value: Any, where: str) -> list[int]:
    if value is None:
        return []
    parts = value if isinstance(value, list) else str(value).split(",")
    try:
        hosts = [int(str(part).removesuffix(".0")) for part in parts]
    except TypeError, ValueError:
        hosts = [-1]
    if min(hosts, default=0) < 0:
        raise InputError(f'got worker={value!r} on {where}; expected a nonnegative integer, or several such as "0,1"')
    return hosts
