"""Individual topologies: closed forms from the literature, wiring, and invalid sizes."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import permutations
from typing import Any

import networkx as nx
import numpy as np
import pytest
from pydantic import ValidationError

from simdist._src.clock.network import Topology, topologies
from simdist._src.clock.network.builtin_topologies.client_server import ClientServer
from simdist._src.clock.network.builtin_topologies.dragonfly import Dragonfly
from simdist._src.clock.network.builtin_topologies.fat_tree import FatTree
from simdist._src.clock.network.builtin_topologies.full_mesh import FullMesh
from simdist._src.clock.network.builtin_topologies.line import Line
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.builtin_topologies.random_geometric import RandomGeometric
from simdist._src.clock.network.builtin_topologies.ring import Ring
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.torus import Torus
from simdist._src.clock.network.builtin_topologies.tree import Tree
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.network.builtin_topologies.wan import Wan
from simdist.errors import InputError
from tests.clock.network.catalogue import SAMPLES, crossed

# -- closed forms -----------------------------------------------------------------------------------------------------


@dataclass
class Form:
    """What the literature says: links (both directions as one), longest route in links, and bit/s between halves.

    ``first`` hosts are one half; those of an odd number of groups are as equal as whole groups can be.
    """

    topology: Topology
    hosts: int
    links: int
    diameter: int
    between_halves: float
    first: int | None = None


FORMS = {
    "star": Form(Star(bandwidth=1), 8, 8, 2, 4),
    "star, slow upload": Form(Star(bandwidth=1, upload=0.25), 8, 8, 2, 1),
    "full-mesh": Form(FullMesh(bandwidth=1), 7, 21, 1, 12),
    "ring": Form(Ring(bandwidth=1), 9, 9, 4, 2),
    "ring of one": Form(Ring(bandwidth=1), 1, 0, 0, 0),
    "line": Form(Line(bandwidth=1), 9, 8, 8, 1),
    "tree, plain": Form(Tree(bandwidth=1, arity=4), 16, 20, 4, 2),
    "tree, growing": Form(Tree(bandwidth=1, arity=4, growth=4), 64, 84, 6, 32),
    "fat-tree of 4 ports": Form(FatTree(bandwidth=1), 16, 48, 6, 8),
    "fat-tree of 6 ports": Form(FatTree(bandwidth=1, oversubscription=3), 54, 162, 6, 9),
    "torus in 1D": Form(Torus(bandwidth=1, dims=(8,)), 8, 8, 4, 2),
    "torus in 2D": Form(Torus(bandwidth=1), 16, 32, 4, 8),
    "torus in 3D": Form(Torus(bandwidth=1, dims=(4, 3, 2)), 24, 24 + 24 + 12, 4, 12),
    "hypercube": Form(Torus(bandwidth=1, dims=(2, 2, 2, 2)), 16, 32, 4, 8),
    "dragonfly": Form(Dragonfly(bandwidth=1), 72, 72 + 9 * 6 + 36, 5, 20, first=32),
    "dragonfly of 4 groups": Form(
        Dragonfly(bandwidth=1, local_bandwidth=9, global_bandwidth=3), 32, 32 + 4 * 6 + 6, 5, 12
    ),
    "rail-optimised": Form(RailOptimised(bandwidth=1, server_size=4), 16, 32, 4, 8),
    "sites": Form(Sites(bandwidth=1, site_size=4, server_size=2), 16, 36, 4, 2),
    "client-server": Form(ClientServer(bandwidth=1), 8, 8, 2, 4),
    "two-level": Form(TwoLevel(bandwidth=1, island_size=4), 16, 20, 4, 2),
    "wan": Form(Wan(bandwidth=1, regions={"a": 2, "b": 2, "c": 2, "d": 2}), 8, 14, 3, 4),
}


def between_halves(form: Form) -> float:
    """The most that the first half of the hosts can send to the second, over all paths (maximum flow)."""
    graph, names = form.topology.graph(form.hosts), form.topology.hosts(form.hosts)
    half = form.hosts // 2 if form.first is None else form.first
    graph.add_nodes_from(["from", "to"])
    graph.add_edges_from(("from", name) for name in names[:half])
    graph.add_edges_from((name, "to") for name in names[half:])
    value: float = nx.maximum_flow_value(graph, "from", "to", capacity="bandwidth")
    return value


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_closed_forms(form: Form) -> None:
    network = form.topology.network(form.hosts)
    pairs = [(a, b) for a in range(form.hosts) for b in range(form.hosts)]
    assert form.topology.graph(form.hosts).number_of_edges() == 2 * form.links
    assert max(len(network.route(a, b).links) for a, b in pairs) == form.diameter
    assert between_halves(form) == form.between_halves


@pytest.mark.slow
def test_latencies_between_two_hosts() -> None:
    """What the docstrings say, link by link."""
    assert Star(latency=1).network(3).route(0, 2).latency == 2
    assert FullMesh(latency=1).network(3).route(0, 2).latency == 1
    assert Ring(latency=1).network(10).route(1, 8).latency == 3
    assert Line(latency=1).network(10).route(1, 8).latency == 7
    assert [Tree(latency=1, arity=2).network(8).route(0, to).latency for to in (1, 2, 4)] == [2, 4, 6]
    assert [FatTree(latency=1).network(16).route(0, to).latency for to in (1, 2, 15)] == [2, 4, 6]
    assert Torus(latency=1, dims=(4, 5)).network(20).route(0, 3 * 5 + 3).latency == 1 + 2
    far = Dragonfly(latency=1, global_latency=10).network(72)
    assert max(far.route(0, to).latency for to in range(72)) == 4 + 10
    rails = RailOptimised(latency=1, server_latency=0.1, server_size=4).network(8)
    assert [rails.route(0, to).latency for to in (3, 4)] == [0.2, 2]
    assert rails.route(0, 5).latency == pytest.approx(2.2)
    sites = Sites(latency=30, server_latency=0.25, site_latency=1, site_size=4, server_size=2).network(8)
    assert [sites.route(0, to).latency for to in (1, 2, 4)] == [0.5, 2, 32]
    islands = TwoLevel(latency=1, island_latency=0.25, island_size=2).network(4)
    assert [islands.route(0, to).latency for to in (1, 2)] == [0.5, 2.5]
    regions = Wan(latency=1, local_latency=0.25, regions={"a": 2, "b": 1}).network(3)
    assert [regions.route(0, to).latency for to in (1, 2)] == [0.5, 1.5]


# -- members ----------------------------------------------------------------------------------------------------------


def test_star_joins_every_host_to_the_switch_by_its_own_links() -> None:
    network = Star(bandwidth="100Mbit/s", latency="1ms").network(3)
    assert set(network.capacities.tolist()) == {1e8}
    assert len(network.links) == 6
    assert crossed(network, 0, 2) == ["host0->switch", "switch->host2"]


#: keys without a default
NEEDED: dict[str, dict[str, Any]] = {"file": {"path": "net.json"}, "wan": {"regions": {"a": 1}}}


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, kind in topologies.items() if kind.has_uplinks])
def test_upload_is_the_rate_towards_the_network(name: str) -> None:
    network = topologies.get(name).model_validate({"bandwidth": 8e6, "upload": 2e6, "latency": 0}).network(16)
    first = 1 if name == "client-server" else 0  # the server's link has its own rate
    others = range(first + 1, 16)
    rates = [network.capacities[list(network.route(first, to).links)].min() for to in others]
    assert min(rates) == 2e6
    there = [network.capacities[list(network.route(host, first).links)].min() for host in others]
    assert set(rates) == set(there)
    back = topologies.get(name).model_validate({"bandwidth": 2e6, "upload": 8e6, "latency": 0}).network(16)
    assert sorted(set(back.capacities.tolist()) & {2e6, 8e6}) == [2e6, 8e6]


@pytest.mark.parametrize("name", [name for name, kind in topologies.items() if not kind.has_uplinks])
def test_upload_is_refused_where_links_lead_to_no_network(name: str) -> None:
    with pytest.raises(ValidationError, match=f"upload .*'{name}'.*upload: null"):
        topologies.get(name).model_validate({"upload": 1e6} | NEEDED.get(name, {}))


def test_two_level_shares_the_island_s_uplink() -> None:
    topology = TwoLevel(island_size=2, bandwidth=1e8, latency=1e-3, island_bandwidth=1e11, island_latency=1e-6)
    network = topology.network(4)
    assert crossed(network, 0, 1) == ["host0->island0", "island0->host1"]
    assert crossed(network, 1, 3) == ["host1->island0", "island0->core", "core->island1", "island1->host3"]
    assert network.capacities[list(network.route(1, 3).links)].tolist() == [1e11, 1e8, 1e8, 1e11]
    assert network.islands == (0, 0, 1, 1)


def test_rails_change_over_inside_a_server() -> None:
    network = RailOptimised(server_size=2).network(4)
    assert crossed(network, 0, 2) == ["server0/gpu0->rail0", "rail0->server1/gpu0"]
    assert [link.split("->")[1] for link in crossed(network, 0, 3)] == [
        "rail0",
        "server1/gpu0",
        "server1",
        "server1/gpu1",
    ]
    assert network.islands == (0, 0, 1, 1)


def test_a_core_switch_of_a_fat_tree_has_one_link_to_every_pod_by_the_same_aggregation_switch() -> None:
    graph = FatTree(ports=4).graph(16)
    for core in range(4):
        assert set(graph[f"core{core}"]) == {f"aggregation{pod}.{core // 2}" for pod in range(4)}


def test_every_pair_of_groups_of_a_dragonfly_has_one_link_and_routers_their_share() -> None:
    graph = Dragonfly(routers=4, hosts_per_router=2, global_links=2).graph(72)
    between = [(a.split(".")[0], b.split(".")[0]) for a, b in graph.edges if a[0] == b[0] == "r"]
    between = [(one, other) for one, other in between if one != other]
    assert len(set(between)) == len(between) == 9 * 8
    routers = [node for node in graph if node.startswith("router")]
    assert {graph.out_degree(router) for router in routers} == {2 + 3 + 2}


def test_wan_takes_matrices_and_goes_round_where_there_is_no_link() -> None:
    sample = SAMPLES["wan"]
    network = sample.network
    assert network.hosts == ("us/host0", "us/host1", "us/host2", "eu/host0", "eu/host1", "asia/host0")
    assert crossed(network, 0, 3)[1:-1] == ["us->eu"]
    assert crossed(network, 3, 5)[1:-1] == ["eu->us", "us->asia"]  # 0.045 + 0.08 s, where the link takes 0.2 s
    assert crossed(network, 5, 3)[1:-1] == ["asia->us", "us->eu"]  # there is no link from asia to eu
    assert network.islands == (0, 0, 0, 1, 1, 2)


def test_random_geometric_latencies_are_distances_and_seeds_draw_other_places() -> None:
    graph = RandomGeometric(latency=1, radius=2).graph(10)
    latencies = {(one, other): data["latency"] for one, other, data in graph.edges(data=True)}
    assert len(latencies) == 90
    assert all(0 < latency <= 2**0.5 for latency in latencies.values())
    for a, b, c in [("host0", "host1", "host2"), ("host3", "host7", "host9")]:
        assert latencies[a, c] <= latencies[a, b] + latencies[b, c]
    # drawn by a hash: the same on every machine
    assert latencies["host0", "host1"] == pytest.approx(0.3291745957997121, rel=1e-12)
    assert RandomGeometric(radius=2, layout_seed=1).graph(10).edges["host0", "host1"] != graph.edges["host0", "host1"]


def test_random_geometric_names_a_radius_that_joins() -> None:
    with pytest.raises(InputError, match=r"radius .*0\.05 .*network\.layout_seed .*3") as caught:
        RandomGeometric(radius=0.05, layout_seed=3).graph(9)
    radius = float(str(caught.value).split("at least ")[1].split(",")[0])
    assert nx.is_strongly_connected(RandomGeometric(radius=radius, layout_seed=3).graph(9))
    with pytest.raises(InputError):
        RandomGeometric(radius=radius - 2e-4, layout_seed=3).graph(9)


@pytest.mark.parametrize(
    ("topology", "workers", "message"),
    [
        (TwoLevel(island_size=4), 6, r"island_size 4 .*6 hosts.* 3"),
        (Torus(dims=(3, 3)), 8, r"dims: .*\[3, 3\].*8 hosts.*\[4, 2\].*host_count=9"),
        (FatTree(ports=4), 17, r"ports: got 4.* 16 .* 17 .*least 6"),
        (Dragonfly(groups=1), 9, r"groups: got 1 .*9 hosts.*2 to 9"),
        (Dragonfly(groups=10), 9, r"groups: got 10 groups"),
        (Dragonfly(), 73, r"73 hosts.*9 groups.*72 hosts"),
        (Wan(regions={"us": 2, "eu": 2}), 3, r"regions: .*4 hosts.*3 hosts.*network.host_count=4"),
    ],
    ids=lambda value: value.topology if isinstance(value, Topology) else "",
)
def test_sizes_that_do_not_fit_are_refused_with_those_that_do(topology: Topology, workers: int, message: str) -> None:
    with pytest.raises(InputError, match=message):
        topology.network(workers)


@pytest.mark.parametrize(
    ("kind", "wrong", "message"),
    [
        (Star, {"bandwidth": 0}, "bandwidth"),
        (Star, {"bandwidth": "100MB/s"}, "bandwidth"),
        (Star, {"latency": -1}, "latency"),
        (Star, {"latency": float("nan")}, "latency"),
        (Star, {"mode": "real"}, "mode"),
        (Star, {"routing": "random"}, "routing"),
        (Tree, {"arity": 1}, "at least 2 branches"),
        (Tree, {"growth": 0}, "growth"),
        (FatTree, {"ports": 5}, "even .*ports.* 6"),
        (Torus, {"dims": [4, 0]}, "dims"),
        (Wan, {}, "regions"),
        (Wan, {"regions": {}}, "regions"),
        (Wan, {"regions": {"a": 1, "b": 1}, "bandwidths": [[None, 1]]}, "bandwidths .*1 rows.*2 sites"),
        (Wan, {"regions": {"a": 1, "b": 1}, "latencies": [[None, 1], [1, 0]]}, "latencies from 'b' to itself"),
        (
            Wan,
            {
                "regions": {"a": 1, "b": 1},
                "latencies": [[None, 1], [1, None]],
                "bandwidths": [[None, 1], [None, None]],
            },
            "only one .*'b' to 'a'",
        ),
    ],
)
def test_impossible_settings_are_refused(kind: type[Topology], wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        kind.model_validate(wrong)


def test_regions_without_a_way_between_them_are_refused() -> None:
    one_way = {"regions": {"a": 1, "b": 1}, "bandwidths": [[None, 1], [None, None]]}
    with pytest.raises(InputError, match=r"'b/host0' cannot reach .*'a/host0'"):
        Wan.model_validate(one_way).network(2)


def test_all_servers_of_a_rail_optimised_network_are_alike() -> None:
    """Of two equal paths, by the sender's rail or by the receiver's, every server takes the sender's: the first too."""
    network = RailOptimised(server_size=3).network(12)
    for server in range(4):
        for other in {*range(4)} - {server}:
            path = crossed(network, 3 * server + 2, 3 * other)
            assert [link.partition("->")[2] for link in path] == [
                "rail2",
                f"server{other}/gpu2",
                f"server{other}",
                f"server{other}/gpu0",
            ]


@pytest.mark.slow
@pytest.mark.parametrize("cards", [1, 2, 4])
def test_gpus_of_a_server_never_leave_it_to_reach_each_other(cards: int) -> None:
    """Also where the network is said to have no latency, and they share a card."""
    network = RailOptimised(latency=0, server_size=4, cards=cards).network(8)
    for one, other in permutations(range(4), 2):
        assert crossed(network, one, other) == [f"server0/gpu{one}->server0", f"server0->server0/gpu{other}"]


def test_only_network_cards_pay_headers() -> None:
    """RoCE v2 carries 4096 bytes in 4178 (IP 20, UDP 8, BTH 12, ICRC 4; a frame's 38); NVLink has no such packets."""
    plain, framed = (
        RailOptimised(bandwidth=4e11, server_bandwidth=3e12, **headers).network(16)
        for headers in ({}, {"mtu": 4140, "header_bytes": 44})
    )
    inside, outside = plain.capacities == 3e12, plain.capacities == 4e11
    assert inside.sum() == outside.sum() == 32
    np.testing.assert_allclose(framed.capacities[inside], 3e12)
    np.testing.assert_allclose(framed.capacities[outside], 4e11 * 4096 / 4178)
