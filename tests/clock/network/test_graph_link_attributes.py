"""Links in network files: parallel and one-way links, Topology Zoo speeds, distances and host names."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.clock.network.geo_distance import EARTH_RADIUS, Coordinates, great_circle_distance
from simdist._src.clock.network.graph_link_attributes import LinkDefaults, read_link_bandwidth
from simdist.errors import InputError
from simdist.network import FromFile

ZOO = str(Path(__file__).with_name("zoo.graphml"))
HOSTS = ("host0", "host1")


def written(path: Path, edges: list[dict[str, Any]], **more: Any) -> str:
    """A file of two hosts, as JSON or YAML."""
    ends = ("from", "to") if path.suffix == ".yaml" else ("source", "target")
    links = [dict(zip(ends, HOSTS, strict=True)) | {"bandwidth": 1e9, "latency": 0.001} | edge for edge in edges]
    nodes = {"hosts": list(HOSTS), "links": links}
    if path.suffix == ".json":
        nodes = {"nodes": [{"id": host} for host in HOSTS], "edges": links}
    path.write_text(json.dumps(nodes | more))  # YAML contains JSON
    return str(path)


# -- parallel links ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["json", "yaml"])
def test_parallel_links_are_one_with_the_sum_of_their_bandwidths(tmp_path: Path, suffix: str) -> None:
    """As by link aggregation: twice 1 and once 10 Gbit/s carry 12 Gbit/s, each way."""
    path = written(tmp_path / f"net.{suffix}", [{}, {"bandwidth": "10Gbit/s"}, {}], multigraph=True)
    network = FromFile(path=path).network(2)
    assert network.links == ("host0->host1", "host1->host0")
    assert network.capacities.tolist() == [12e9, 12e9]
    assert network.route(0, 1).latency == 0.001
    # the limit is on every cable
    assert FromFile(path=path, bandwidth="2Gbit/s").network(2).capacities.tolist() == [4e9, 4e9]


@pytest.mark.parametrize("suffix", ["json", "yaml"])
def test_a_link_that_is_there_twice_is_a_slip_where_nothing_says_otherwise(tmp_path: Path, suffix: str) -> None:
    path = written(tmp_path / f"net.{suffix}", [{}, {}])
    with pytest.raises(InputError, match=r"parallel .*'host0'.*'host1'.*multigraph: true"):
        FromFile(path=path).network(2)


def test_parallel_links_in_graphml_are_meant(tmp_path: Path) -> None:
    graph: nx.MultiGraph[str] = nx.MultiGraph()
    graph.add_edge("host0", "host1", bandwidth="1Gbit/s", latency="1ms", name="north")
    graph.add_edge("host1", "host0", bandwidth="3Gbit/s", latency="1ms", name="south")
    nx.write_graphml_xml(graph, tmp_path / "net.graphml")
    network = FromFile(path=str(tmp_path / "net.graphml")).network(2)
    assert network.links == ("north + south", "north + south back")
    assert network.capacities.tolist() == [4e9, 4e9]


GRAPHML = """<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="key" for="edge" attr.name="key" attr.type="int"/>
<key id="bw" for="edge" attr.name="bandwidth" attr.type="string"><default>3Gbit/s</default></key>
<key id="lat" for="edge" attr.name="latency" attr.type="string"><default>1ms</default></key>
<graph edgedefault="{directed}"><node id="host0"/><node id="host1"/>{edges}</graph></graphml>"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "own", ['{}><data key="key">0</data', '{} id="e0">', '{} id="0"><data key="key">1</data', "{}>"]
)
def test_no_parallel_link_of_graphml_is_lost(tmp_path: Path, own: str) -> None:
    """networkx tells them apart by id or by data called ``key``, which files repeat; a default speed is one, too."""
    ends = '<edge source="host0" target="host1"', '<edge source="host1" target="host0"'
    edges = [own.format(one).rstrip(">") + "></edge>" for one in (ends[0], *ends)]
    for directed, expected in (("undirected", [9e9, 9e9]), ("directed", [6e9, 3e9])):
        path = tmp_path / f"{directed}.graphml"
        path.write_text(GRAPHML.format(directed=directed, edges="".join(edges)))
        assert FromFile(path=str(path)).network(2).capacities.tolist() == expected


@pytest.mark.external
def test_what_networkx_writes_is_read(tmp_path: Path) -> None:
    graph: nx.MultiDiGraph[str] = nx.MultiDiGraph()
    for one, other, bandwidth in (("host0", "host1", 1e9), ("host0", "host1", 2e9), ("host1", "host0", 5e9)):
        graph.add_edge(one, other, bandwidth=bandwidth, latency=0.0)
    (tmp_path / "net.json").write_text(json.dumps(nx.node_link_data(graph, edges="edges")))
    network = FromFile(path=str(tmp_path / "net.json")).network(2)
    assert dict(zip(network.links, network.capacities.tolist(), strict=True)) == {
        "host0->host1": 3e9,
        "host1->host0": 5e9,
    }


@pytest.mark.parametrize(
    ("unlike", "message"),
    [
        ({"latency": "2ms"}, "parallel links with latency 0.001 and 0.002"),
        ({"duplex": "half"}, "duplex None and 'half'"),
    ],
)
def test_parallel_links_that_are_not_alike_are_refused(tmp_path: Path, unlike: dict[str, Any], message: str) -> None:
    """Which of two ways is taken is routing's business: a node on one of them makes them two ways."""
    with pytest.raises(InputError, match=message):
        FromFile(path=written(tmp_path / "net.yaml", [{}, unlike], multigraph=True)).network(2)


# -- plain numbers ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("suffix", ["json", "yaml"])
@pytest.mark.parametrize(
    ("link", "message"),
    [
        ({"bandwidth": 100}, r'100bit/s.*bandwidth="100Mbit/s".*network\.unit: Mbit/s'),
        ({"bandwidth": 100_000}, r"means 100000bit/s; .*network\.unit"),
        ({"bandwidth": "40"}, "means 40bit/s"),
        ({"latency": 10}, r'10s.*latency="10ms".*network\.time_unit: ms'),
        ({"latency": 1}, "means 1s"),
    ],
)
def test_plain_numbers_that_no_network_has_need_a_unit(
    tmp_path: Path, suffix: str, link: dict[str, Any], message: str
) -> None:
    """networkx's users write Mbit/s and ms; a plain number means bit/s and seconds."""
    others = [{"bandwidth": "1Gbit/s", "latency": "1ms"}]  # says nothing of the plain ones
    path = written(tmp_path / f"net.{suffix}", [link])
    with pytest.raises(InputError, match=message):
        FromFile(path=path).network(2)
    path = written(tmp_path / f"net.{suffix}", [{"latency": "1ms"} | link, *others], multigraph=True)
    if "bandwidth" in link:
        with pytest.raises(InputError, match=message):
            FromFile(path=path).network(2)


def test_a_unit_that_is_said_is_taken(tmp_path: Path) -> None:
    path = written(tmp_path / "net.json", [{"bandwidth": 100, "latency": 10}])
    network = FromFile(path=path, unit="Mbit/s", time_unit="ms").network(2)
    assert (network.capacities[0], network.route(0, 1).latency) == (1e8, 0.01)
    assert FromFile(path=path, unit="bit/s", time_unit="s").network(2).capacities[0] == 100
    path = written(tmp_path / "net.json", [{"bandwidth": "100bit/s", "latency": "10s"}])
    network = FromFile(path=path).network(2)
    assert (network.capacities[0], network.route(0, 1).latency) == (100, 10)
    with pytest.raises(InputError, match=r"network\.unit .*plain number.*no unit"):
        FromFile(path=path, unit="Mbit/s").network(2)


def test_a_file_whose_fast_links_are_in_bits_has_its_slow_ones_in_bits(tmp_path: Path) -> None:
    path = written(tmp_path / "net.json", [{"bandwidth": 1e9}, {"bandwidth": 64_000}], multigraph=True)
    assert FromFile(path=path).network(2).capacities[0] == 1e9 + 64_000


@pytest.mark.parametrize(
    ("link", "bandwidth"),
    [
        ({"LinkSpeed": "10Gbps", "LinkSpeedUnits": "G"}, 10e9),
        ({"LinkSpeed": "10", "LinkSpeedUnits": "Gbps"}, 10e9),
        ({"LinkSpeed": "10", "LinkSpeedUnits": "MB/s"}, 80e6),
    ],
)
def test_speeds_with_units_are_counted_once(link: dict[str, Any], bandwidth: float) -> None:
    assert read_link_bandwidth(link, "a link", LinkDefaults(None, None, None)) == bandwidth


def test_json_says_every_thing_once_and_true_or_false(tmp_path: Path) -> None:
    path = Path(written(tmp_path / "net.json", [{}], directed="false"))
    with pytest.raises(InputError, match=r"net\.json, directed: .*'false'.*true"):
        FromFile(path=str(path)).network(2)
    path.write_text(path.read_text().replace('"latency"', '"bandwidth"'))
    with pytest.raises(InputError, match=r"'bandwidth' .*twice"):
        FromFile(path=str(path)).network(2)


def test_multigraph_is_true_or_false(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"net\.yaml, multigraph: got 2;.*true"):
        FromFile(path=written(tmp_path / "net.yaml", [{}], multigraph=2)).network(2)


# -- one-way links ----------------------------------------------------------------------------------------------------


def test_directed_graphml_keeps_its_directions(tmp_path: Path) -> None:
    graph: nx.DiGraph[str] = nx.DiGraph()
    graph.add_edge("host0", "host1", bandwidth=1e9, latency="1ms")
    path = tmp_path / "net.graphml"
    nx.write_graphml_xml(graph, path)
    with pytest.raises(InputError, match=r"'host1' cannot reach .*'host0'"):
        FromFile(path=str(path)).network(2)
    for edge in (("host1", "hub"), ("hub", "host0")):
        graph.add_edge(*edge, bandwidth=2e9, latency="4ms")
    nx.write_graphml_xml(graph, path)
    network = FromFile(path=str(path)).network(2)
    assert (network.route(0, 1).latency, network.route(1, 0).latency) == (0.001, 0.008)


# -- the Topology Zoo -------------------------------------------------------------------------------------------------


def test_a_file_of_the_zoo_is_a_network() -> None:
    topology = FromFile(
        path=ZOO, host_nodes=("Paris", "1", 2), default_bandwidth="1Gbit/s", default_latency=1e-3, propagation_speed=2e8
    )
    network = topology.network(3)
    assert network.hosts == ("0", "1", "2")
    at = dict(zip(network.links, network.capacities.tolist(), strict=True))
    # two cables by LinkSpeedRaw; LinkSpeed and its units; a label that is a rate; and two that say none
    assert {link: at[link] for link in ("0->1", "0->2", "1->2", "0->3", "4->2")} == {
        "0->1": 3.122e9, "0->2": 1e10, "1->2": 155e6, "0->3": 1e9, "4->2": 1e9
    }  # fmt: skip
    # 1,109 km from Paris to Rome
    assert network.route(0, 1).latency == pytest.approx(1109e3 / 2e8, rel=2e-3)
    assert topology.graph(3).edges["0", "3"]["latency"] == 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {},
            r"no bandwidth .*'0' - '3'.*'10-20Gbps'.*1 more.* 6 .*default_ba",
        ),
        ({"default_bandwidth": 1e9}, r"no latency .*'0' - '1'.*5 more.* 6 .*default_la"),
        ({"default_bandwidth": 1e9}, r"network\.propagation_speed: 2e8 .*Latitude"),
        ({"default_bandwidth": 1e9, "propagation_speed": 2e8}, r"no latency .*'0' - '3'.*1 more"),
    ],
)
def test_what_a_file_does_not_say_has_to_be_said(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        FromFile(path=ZOO, host_nodes=("0", "1"), **settings).network(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "bandwidth"),
    [
        ({"bandwidth": 7, "LinkSpeedRaw": 2e9}, 7),
        ({"LinkSpeedRaw": 2e9, "LinkSpeed": "1", "LinkSpeedUnits": "G"}, 2e9),
        ({"LinkSpeed": "34", "LinkSpeedUnits": "M", "LinkLabel": "10 Gbps"}, 34e6),
        ({"LinkSpeed": 64, "LinkSpeedUnits": "Kbps"}, 64e3),
        ({"LinkLabel": "2.5 Gbps"}, 2.5e9),
        ({"LinkLabel": "155Mb/s "}, 155e6),
        ({"LinkLabel": "45 Mbps DS-3"}, None),
        ({"LinkLabel": "< 2.5 Gbps"}, None),
        ({"LinkLabel": "10 GB/s"}, None),
        ({"LinkLabel": "42"}, None),
        ({}, None),
    ],
)
def test_speeds_of_the_zoo_are_taken_in_order_and_never_guessed(link: dict[str, Any], bandwidth: float | None) -> None:
    assert read_link_bandwidth(link, "a link", LinkDefaults(None, None, None)) == bandwidth
    assert read_link_bandwidth(link, "a link", LinkDefaults(5.0, None, None)) == (
        5.0 if bandwidth is None else bandwidth
    )


@pytest.mark.parametrize(
    ("link", "message"),
    [
        ({"LinkSpeed": "10"}, "LinkSpeed '10' .*LinkSpeedUnits None.*K, M, G"),
        ({"LinkSpeed": "fast", "LinkSpeedUnits": "G"}, "LinkSpeed .*'fast'"),
        ({"LinkSpeedRaw": 0.0}, "LinkSpeedRaw 0.0 .*above zero"),
    ],
)
def test_speeds_that_cannot_be_are_refused(link: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        read_link_bandwidth(link, "a link", LinkDefaults(1e9, None, None))


# -- distances --------------------------------------------------------------------------------------------------------

PLACES = st.builds(Coordinates, st.floats(-90, 90), st.floats(-180, 180))


@pytest.mark.slow
@given(PLACES, PLACES)
def test_distances_are_those_of_the_haversine_formula(one: Coordinates, other: Coordinates) -> None:
    """Held against the C library's sines, within a millimetre."""
    (phi1, lambda1), (phi2, lambda2) = ((math.radians(x) for x in place) for place in (one, other))
    a = math.sin((phi2 - phi1) / 2) ** 2
    a += math.cos(phi1) * math.cos(phi2) * math.sin((lambda2 - lambda1) / 2) ** 2
    assert great_circle_distance(one, other) == pytest.approx(
        2 * EARTH_RADIUS * math.asin(math.sqrt(min(1.0, a))), abs=1e-3
    )
    assert great_circle_distance(one, other) == pytest.approx(great_circle_distance(other, one), abs=1e-3)
    assert great_circle_distance(one, one) == 0


@pytest.mark.external
def test_published_distances() -> None:
    """A quarter and a half of a great circle; and a degree of longitude at 60 degrees, where it is half of one."""
    assert great_circle_distance(Coordinates(0, 0), Coordinates(90, 17)) == pytest.approx(
        math.pi / 2 * EARTH_RADIUS, rel=1e-14
    )
    assert great_circle_distance(Coordinates(0, 0), Coordinates(0, 180)) == pytest.approx(
        math.pi * EARTH_RADIUS, rel=1e-14
    )
    assert great_circle_distance(Coordinates(0, -179.5), Coordinates(0, 179.5)) == pytest.approx(
        math.radians(1) * EARTH_RADIUS, rel=1e-12
    )
    assert great_circle_distance(Coordinates(60, 0), Coordinates(60, 1)) == pytest.approx(
        math.radians(0.5) * EARTH_RADIUS, rel=1e-4
    )


@pytest.mark.parametrize(
    ("nodes", "message"),
    [
        ([{}, {}], "no node .*Latitude.*network.default_latency"),
        ([{"Latitude": 91, "Longitude": 0}, {}], "Latitude 91 .*Longitude 0 .*degrees"),
        ([{"Latitude": "north", "Longitude": 0}, {}], "Latitude 'north'"),
    ],
)
def test_places_that_are_none_are_refused(tmp_path: Path, nodes: list[dict[str, Any]], message: str) -> None:
    file = tmp_path / "net.json"
    named = [{"id": host} | node for host, node in zip(HOSTS, nodes, strict=True)]
    edges = [{"source": HOSTS[0], "target": HOSTS[1], "bandwidth": 1e9}]
    file.write_text(json.dumps({"nodes": named, "edges": edges}))
    with pytest.raises(InputError, match=message):
        FromFile(path=str(file), propagation_speed=2e8).network(2)


# -- hosts by name ----------------------------------------------------------------------------------------------------


def zoo(*hosts: str | int) -> FromFile:
    return FromFile(path=ZOO, host_nodes=hosts, default_bandwidth=1e9, default_latency=1e-3)


def test_hosts_are_named_by_id_or_label_and_more_may_be_named() -> None:
    assert zoo("Berlin", 0, "Rome").hosts(2) == ("2", "0")
    assert zoo("Berlin", "Berlin").network(2).route(0, 1).links == ()


@pytest.mark.parametrize(
    ("hosts", "message"),
    [
        (("Paris",), "1 network.host_nodes .*2 hosts"),
        (("Paris", "Internet"), "'Internet'.*nodes 3, 4 .* id"),
        (("Paris", "Rom"), "'Rom'.*mean 'Rome'"),
    ],
)
def test_hosts_that_are_no_nodes_are_refused(hosts: tuple[str, ...], message: str) -> None:
    with pytest.raises(InputError, match=message):
        zoo(*hosts).network(2)


def test_a_file_without_hosts_says_how_to_name_them() -> None:
    with pytest.raises(InputError, match=r"host 0 of 2 .*network\.host_nodes: \[0, 1, \.\.\.\]"):
        FromFile(path=ZOO).hosts(2)


# -- files as programs write them -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["json", "yaml", "YAML"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_marks_and_line_ends_are_no_trouble(tmp_path: Path, suffix: str, encoding: str) -> None:
    plain = Path(written(tmp_path / f"plain.{suffix.lower()}", [{}]))
    text = json.dumps(json.loads(plain.read_text()), indent=1).replace("\n", "\r\n")
    (tmp_path / f"marked.{suffix}").write_bytes(text.encode(encoding))
    assert (
        FromFile(path=str(tmp_path / f"marked.{suffix}")).network(2).links == FromFile(path=str(plain)).network(2).links
    )
