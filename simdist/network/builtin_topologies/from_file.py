"""Topology from a file: GraphML, node-link JSON or YAML."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import networkx as nx
from pydantic import BeforeValidator

from simdist.errors import InputError, suggest
from simdist.files.key_matching import fold
from simdist.network.graph_link_attributes import Defaults, bandwidth_of, check_plain, latency_of, place_of
from simdist.network.graph_reader import read_graph
from simdist.network.topology import Topology, topologies
from simdist.network.traces.columns import RateUnit, TimeUnit, rate_unit, time_scale
from simdist.settings import AbsolutePath, PositiveFloat
from simdist.units import Rate, Seconds

#: a node's id or label, which a YAML scenario may well write as a number
_Node = Annotated[str, BeforeValidator(lambda node: str(node) if type(node) is int else node)]


@topologies.register("file")
class FromFile(Topology):
    """A network read from a GraphML (``.graphml``), node-link JSON (``.json``) or YAML (``.yaml``) file.

    Every link carries ``bandwidth`` (bit/s, or a text such as ``"10Gbit/s"``) and ``latency`` (seconds, or a text
    such as ``"5ms"``), and may carry ``duplex`` (``full``, ``half``) and ``name``; in an undirected file it stands for
    links in both directions. The Internet Topology Zoo's attributes are read, too (:mod:`simdist.network.graph_link_attributes`).
    There may be cycles: routes are shortest paths. Parallel links are one link with the sum of their bandwidths, as by
    link aggregation (IEEE 802.1AX): in GraphML as they come, in JSON and YAML where it says ``multigraph: true``.

    In GraphML and JSON, host i is the node whose attribute ``worker`` is i (a number, or several as ``"0,1"``), else
    the node called ``host<i>`` or ``worker<i>``; the attribute ``cluster`` says which hosts are near each other. In
    YAML they are listed::

        hosts: {europe: [paris, rome], america: [boston]}   # clusters; or just a list
        switches: [atlantic]
        links:
          - {from: paris, to: atlantic, bandwidth: 1Gbit/s, latency: 5ms}

    Attributes:
        path: the file.
        host_nodes: the nodes that are hosts, in the order of the workers, by id or by a label that no other has; goes
            before what the file says. There may be more than are needed.
        bandwidth: upper limit in bit/s on every link of the file (default: none in practice).
        latency: lower limit in seconds on every link of the file.
        unit: of bandwidths in the file that are plain numbers: ``Mbit/s``, ``Gbit/s``, ...; None: bit/s.
        time_unit: of latencies that are plain numbers: ``ms``, ``us``, ...; None: seconds.
        default_bandwidth: bit/s of links that say none.
        default_latency: seconds of links that say none, nor get one by distance.
        propagation_speed: metres per second at which links that say no latency are crossed, along the great circle
            between ends with ``Latitude`` and ``Longitude`` in degrees: 2e8 for light in fibre.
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
        read = read_graph(Path(self.path))
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from((str(node), data) for node, data in read.nodes(data=True))
        for (one, other), link in self._links(read).items():
            graph.add_edge(one, other, **link)
            if not read.is_directed():
                back = (
                    {"name": f"{link['name']} back"}
                    if link.get("duplex", self.duplex) == "full" and "name" in link
                    else {}
                )
                graph.add_edge(other, one, **link | back)
        return graph

    def hosts(self, count: int) -> tuple[str, ...]:
        graph = read_graph(Path(self.path))
        if self.host_nodes is not None:
            return self._chosen(graph, count)
        placed: dict[int, str] = {}
        for node, data in graph.nodes(data=True):
            for host in _hosts(data.get("worker"), f"node {str(node)!r} of {self.path}"):
                if host in placed:
                    raise InputError(
                        f"got worker {host} on two nodes of {self.path}, {placed[host]!r} and {str(node)!r}; "
                        "expected one"
                    )
                placed[host] = str(node)
        nodes = {str(node): str(node) for node in graph}
        folded = {fold(node): node for node in nodes}
        for host in range(count):
            names = (f"host{host}", f"worker{host}")
            named = (known[name] for known in (nodes, folded) for name in names if name in known)
            if placed.setdefault(host, next(named, "")) == "":
                raise InputError(
                    f"got no node for host {host} of {count} in {self.path}; expected one called 'host{host}' or "
                    f"'worker{host}', one with the attribute worker={host}, in YAML {count} hosts, or "
                    f"network.host_nodes: [{', '.join(list(map(str, graph))[:2])}, ...]"
                )
        return tuple(placed[host] for host in range(count))

    def clusters(self, count: int) -> tuple[tuple[str, ...], ...]:
        cluster_of = {str(node): data.get("cluster") for node, data in read_graph(Path(self.path)).nodes(data=True)}
        clusters: dict[Any, list[str]] = {}
        for host in dict.fromkeys(self.hosts(count)):
            clusters.setdefault(cluster_of.get(host), []).append(host)
        return tuple(map(tuple, clusters.values()))

    def _chosen(self, graph: nx.Graph[Any], count: int) -> tuple[str, ...]:
        """Return the first nodes of ``host_nodes``, by id or label."""
        assert self.host_nodes is not None
        if len(self.host_nodes) < count:
            raise InputError(
                f"got {len(self.host_nodes)} network.host_nodes for {count} hosts; expected {count} or more"
            )
        labelled: dict[str, list[str]] = {}
        for node, data in graph.nodes(data=True):
            labelled.setdefault(str(data.get("label", node)), []).append(str(node))
        nodes = set(map(str, graph))
        found = []
        for name in self.host_nodes[:count]:
            ids = [name] if name in nodes else labelled.get(name, [])
            if len(ids) != 1:
                got = f"is the label of the nodes {', '.join(ids)}" if ids else "is not among its nodes"
                hint = "" if ids else suggest(name, [*nodes, *labelled])
                raise InputError(
                    f"network.host_nodes: got {name!r}, which {got} in {self.path}; expected a node's id, or a label "
                    f"that no other has.{hint}"
                )
            found += ids
        return tuple(found)

    def _links(self, read: nx.Graph[Any]) -> dict[tuple[str, str], dict[str, Any]]:
        """Return the links by their ends; in an undirected file each pair of ends once."""
        defaults = Defaults(
            self.default_bandwidth,
            self.default_latency,
            self.propagation_speed,
            None if self.unit is None else rate_unit(self.unit),
            None if self.time_unit is None else time_scale(self.time_unit),
        )
        nodes = dict(read.nodes(data=True))
        if defaults.speed is not None and not any(
            place_of(data, f"of a node of {self.path}") for data in nodes.values()
        ):
            raise InputError(
                f"got network.propagation_speed with {self.path}, no node of which has Latitude and Longitude; "
                "expected places of the nodes, or network.default_latency"
            )
        links: dict[tuple[str, str], dict[str, Any]] = {}
        silent: dict[str, list[str]] = {"bandwidth": [], "latency": []}
        for one, other, data in read.edges(data=True):
            where = f"link {str(one)!r} - {str(other)!r} of {self.path}"
            if one == other:
                raise InputError(
                    f"got a link from {str(one)!r} to itself in {self.path}; expected links between two nodes"
                )
            if data.get("duplex", "full") not in ("full", "half"):
                raise InputError(f"got duplex {data['duplex']!r} on {where}; expected 'full' or 'half'")
            bandwidth = bandwidth_of(data, where, defaults)
            latency = latency_of(data, nodes[one], nodes[other], where, defaults)
            for what, value in (("bandwidth", bandwidth), ("latency", latency)):
                if value is None:
                    label = f" (LinkLabel {data['LinkLabel']!r})" if what == "bandwidth" and "LinkLabel" in data else ""
                    silent[what].append(where + label)
            if bandwidth is None or latency is None:
                continue
            link: dict[str, Any] = {key: data[key] for key in ("duplex", "name") if key in data}
            link |= {"bandwidth": min(self.bandwidth, bandwidth), "latency": max(self.latency, latency)}
            ends = (str(one), str(other))
            if not read.is_directed() and ends[::-1] in links:
                ends = ends[::-1]
            links[ends] = _aggregated(links[ends], link, where) if ends in links else link
        for what, places in silent.items():
            if places:
                raise _silence(what, places, read.number_of_edges())
        named = [
            (f"link {str(one)!r} - {str(other)!r} of {self.path}", data) for one, other, data in read.edges(data=True)
        ]
        check_plain(named, defaults)
        return links


def _aggregated(one: dict[str, Any], other: dict[str, Any], where: str) -> dict[str, Any]:
    """Return two parallel links as one: they share its traffic, so they have to be alike in all but bandwidth."""
    for key in ("latency", "duplex"):
        if one.get(key) != other.get(key):
            raise InputError(
                f"got parallel links with {key} {one.get(key)!r} and {other.get(key)!r} on {where}; expected equal "
                "ones, which are one link with the sum of their bandwidths, or a node on the way that is another"
            )
    names = [link["name"] for link in (one, other) if "name" in link]
    return one | {"bandwidth": one["bandwidth"] + other["bandwidth"]} | ({"name": " + ".join(names)} if names else {})


def _silence(what: str, places: list[str], links: int) -> InputError:
    """Return the error about links of which nothing says a bandwidth or a latency."""
    more = "" if len(places) == 1 else f", nor on {len(places) - 1} more of its {links} links"
    example = {"bandwidth": "10Gbit/s", "latency": "5ms"}[what]
    distance = (
        ", or network.propagation_speed: 2e8 where nodes have Latitude and Longitude" if what == "latency" else ""
    )
    return InputError(
        f'got no {what} on {places[0]}{more}; expected one such as {what}="{example}", or network.default_{what} for '
        f"links that say none{distance}"
    )


def _hosts(value: Any, where: str) -> list[int]:
    if value is None:
        return []
    parts = value if isinstance(value, list) else str(value).split(",")
    try:
        hosts = [int(str(part).removesuffix(".0")) for part in parts]
    except (TypeError, ValueError):
        hosts = [-1]
    if min(hosts, default=0) < 0:
        raise InputError(f'got worker={value!r} on {where}; expected a number from 0, or several, as "0,1"')
    return hosts
