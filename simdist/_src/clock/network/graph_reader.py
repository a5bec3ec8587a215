"""Readers that load GraphML, node-link JSON and simdist YAML files as networkx graphs.

Link values are validated later. Parallel links are always allowed in GraphML. In JSON and YAML they require
``multigraph: true`` and are otherwise reported as duplicates.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import networkx as nx

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.format_detection import SIGNATURE_BYTES, detect_binary_format
from simdist._src.base.files.json_reader import parse_json
from simdist._src.base.files.key_matching import canonicalize_keys, drop_remarks, find_key, normalize_key
from simdist._src.base.files.size_limits import GRAPH_LIMIT
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml

_NODE_LINK = '{"nodes": [{"id": ...}], "edges": [{"source": ..., "target": ..., "bandwidth": ..., "latency": ...}]}'
_YAML_KEYS = ("hosts", "switches", "links", "directed", "multigraph")
_LINK_KEYS = ("from", "to", "bandwidth", "latency", "duplex", "name")


def read_graph(path: Path) -> nx.Graph[Any]:
    """Read a network file into a frozen directed or undirected graph with unparsed node and link attributes.

    Raises:
        InputError: if the file is missing, unsupported or malformed, references an unknown node, or has parallel links
            without ``multigraph: true``.
    """
    if not path.is_file():
        reason = "is not a regular file" if path.exists() else "does not exist"
        raise InputError(f"got network.path {str(path)!r}, which {reason}; expected a GraphML, JSON or YAML file")
    if path.suffix.lower() not in _READERS:
        raise InputError(
            f"got network.path {str(path)!r}; expected a file that ends in .graphml or .xml, .json, or .yaml or .yml"
        )
    state = path.stat()
    return _read(path, state.st_mtime_ns, state.st_size)


@lru_cache(maxsize=4)
def _read(path: Path, mtime_ns: int, size: int) -> nx.Graph[Any]:
    """Read a graph, cached by modification time and size because building one network reads the file repeatedly."""
    graph = _READERS[path.suffix.lower()](path)
    for _, node in graph.nodes(data=True):
        node.update(canonicalize_keys(node, ("worker", "cluster", "label", "Latitude", "Longitude")))
    for *_, link in graph.edges(data=True):
        link.update(canonicalize_keys(link, ("bandwidth", "latency", "duplex")))
        if isinstance(link.get("duplex"), str):
            link["duplex"] = normalize_key(link["duplex"])
    nx.freeze(graph)
    return graph


def _read_graphml(path: Path) -> nx.Graph[Any]:
    GRAPH_LIMIT.check(path, "network.path")
    try:
        tree = ElementTree.parse(path)
        links = [element for element in tree.iter() if _tag(element) == "edge"]
        # Assign unique IDs, because networkx overwrites parallel links that have the same ID or ``key`` data.
        for number, link in enumerate(links):
            link.set("id", f"link{number}")
        graph: nx.Graph[Any] = nx.parse_graphml(ElementTree.tostring(tree.getroot(), encoding="unicode"))
    except OSError as error:
        raise InputError(f"got {path}, which cannot be read ({error.strerror}); expected a GraphML file") from error
    except (ElementTree.ParseError, nx.NetworkXError, KeyError, ValueError) as error:
        with path.open("rb") as file:
            reason = detect_binary_format(file.read(SIGNATURE_BYTES)) or error
        raise InputError(f"got {path}, which is not GraphML: {reason}; expected a graph in it") from error
    nodes = {element.get("id") for element in tree.iter() if _tag(element) == "node"}
    for link in links:
        for end in (link.get("source"), link.get("target")):
            if end not in nodes:
                raise _unknown_node_error(end, nodes, path)
    # networkx parses GraphML defaults but does not apply them.
    for data, defaults in (
        *((data, graph.graph["node_default"]) for _, data in graph.nodes(data=True)),
        *((data, graph.graph["edge_default"]) for *_, data in graph.edges(data=True)),
    ):
        data.update(defaults | data)
    return graph


def _tag(element: ElementTree.Element) -> str:
    """Return an XML element's tag without its namespace."""
    return str(element.tag).rpartition("}")[2]


def _read_json(path: Path) -> nx.Graph[Any]:
    """Read node-link JSON: ``{"directed": ..., "nodes": [{"id": ...}], "edges": [{"source": ..., "target": ...}]}``.

    Parsed here to accept both ``links`` and ``edges``, since networkx renamed that key.
    """
    text = read_text(path, "network.path", "JSON file", GRAPH_LIMIT)
    try:
        data = canonicalize_keys(parse_json(text, str(path)), ("nodes", "edges", "links", "directed", "multigraph"))
        graph = _new_graph(data, path)
        for item in data["nodes"]:
            node = canonicalize_keys(item, ("id",))
            attributes = {key: value for key, value in node.items() if key != "id"}
            _add_unique_node(graph, _parse_name(node["id"], f"{path}, nodes"), path, **attributes)
        for item in data["edges"] if "edges" in data else data["links"]:
            edge = canonicalize_keys(item, ("source", "target"))
            # ``key`` only distinguishes parallel links, which their list position already does.
            attributes = {key: edge[key] for key in edge if key not in ("source", "target", "key")}
            _add_edge(graph, edge["source"], edge["target"], attributes, path)
    except InputError:
        raise
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InputError(
            f"got {path}, which is not node-link JSON ({type(error).__name__}: {error}); expected {_NODE_LINK}"
        ) from error
    return graph


def _read_yaml(path: Path) -> nx.Graph[Any]:
    """Read a YAML network with the keys ``hosts``, ``switches``, ``links``, ``directed`` and ``multigraph``.

    ``hosts`` is either a list of names or a mapping from cluster names to such lists.
    """
    text = read_text(path, "network.path", "YAML file")
    data = _parse_section(parse_yaml(text, str(path)), _YAML_KEYS, ("hosts", "links"), str(path))
    graph = _new_graph(data, path)
    hosts = data["hosts"]
    clusters = hosts if isinstance(hosts, Mapping) else {"": hosts}
    for cluster, names in clusters.items():
        for name in _parse_names(names, f"{path}, hosts" + (f".{cluster}" if cluster else "")):
            _add_unique_node(graph, name, path, worker=graph.number_of_nodes(), cluster=cluster)
    for name in _parse_names(data.get("switches", []), f"{path}, switches"):
        _add_unique_node(graph, name, path)
    if not isinstance(data["links"], list):
        raise InputError(f"{path}, links: got {data['links']!r}; expected a list of links")
    for index, item in enumerate(data["links"]):
        link = dict(_parse_section(item, _LINK_KEYS, ("from", "to"), f"{path}, links.{index}"))
        _add_edge(graph, link.pop("from"), link.pop("to"), link, path)
    return graph


_READERS = {
    ".graphml": _read_graphml,
    ".xml": _read_graphml,
    ".json": _read_json,
    ".yaml": _read_yaml,
    ".yml": _read_yaml,
}


def _new_graph(data: Mapping[str, Any], path: Path) -> nx.Graph[Any]:
    for key in ("directed", "multigraph"):
        if not isinstance(data.get(key, False), bool):
            raise InputError(f"{path}, {key}: got {data[key]!r}; expected true or false")
    if data.get("multigraph"):
        return nx.MultiDiGraph() if data.get("directed") else nx.MultiGraph()
    return nx.DiGraph() if data.get("directed") else nx.Graph()


def _parse_section(data: Any, known: tuple[str, ...], needed: tuple[str, ...], where: str) -> Mapping[str, Any]:
    if not isinstance(data, Mapping):
        got = "nothing" if data is None else repr(data)
        raise InputError(f"{where}: got {got}; expected a section with {', '.join(known)}")
    data = canonicalize_keys(drop_remarks(data), known)
    for key in data:
        if key not in known:
            hint = suggest(str(key), known)
            raise InputError(f"{where}: got an unknown key {key!r}; expected some of {', '.join(known)}.{hint}")
    for key in needed:
        if key not in data:
            raise InputError(f"{where}: got no {key!r}; expected a section with {', '.join(known)}")
    return dict(data)


def _parse_names(names: Any, where: str) -> list[str]:
    if not isinstance(names, list):
        raise InputError(f"{where}: got {names!r}; expected a list of names")
    return [_parse_name(name, where) for name in names]


def _parse_name(name: Any, where: str) -> str:
    """Convert a node name to a string, so that ``1`` and ``"1"`` refer to the same node."""
    if isinstance(name, bool) or not isinstance(name, (str, int)):
        raise InputError(f"{where}: got {name!r} as a name; expected a string or an integer: put it in quotes")
    return str(name)


def _add_unique_node(graph: nx.Graph[Any], name: str, path: Path, /, **attributes: Any) -> None:
    if name in graph:
        raise InputError(f"got {name!r} twice among the nodes of {path}; expected unique names")
    graph.add_node(name, **attributes)


def _unknown_node_error(end: Any, nodes: Iterable[Any], path: Path) -> InputError:
    return InputError(
        f"got a link to {end!r} in {path}, which is not among its nodes; expected one of them."
        f"{suggest(str(end), map(str, nodes))}"
    )


def _add_edge(graph: nx.Graph[Any], one: Any, other: Any, attributes: Mapping[str, Any], path: Path) -> None:
    one, other = (_parse_name(end, f"{path}, links") for end in (one, other))
    one, other = (find_key(end, graph) or end for end in (one, other))
    for end in (one, other):
        if end not in graph:
            raise _unknown_node_error(end, graph, path)
    if graph.has_edge(one, other) and not graph.is_multigraph():
        raise InputError(
            f"got parallel links between {str(one)!r} and {str(other)!r} in {path}; expected one per pair and "
            "direction, or multigraph: true in the file to merge them and sum their bandwidths"
        )
    graph.add_edge(one, other, **attributes)
