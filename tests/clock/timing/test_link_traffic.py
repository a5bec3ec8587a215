"""Slow-link bytes match closed forms and a reference that routes each message separately."""

import networkx as nx
import pytest

from simdist._src.clock.communication.algorithms import OPS, collectives, collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.network.topology import Topology, add_link, find_links, topologies
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.link_traffic import LinkTraffic
from simdist.program import MeshShape

S = 8 * 4096


class Shortcut(Topology):
    """A line of fixed rate whose ends are joined by the only link that follows ``bandwidth``."""

    topology: str = "shortcut"

    def graph(self, hosts):
        graph, names = nx.DiGraph(), self.hosts(hosts)
        for index in range(hosts):
            add_link(graph, names[index - 1], names[index], 1e9 if index else self.bandwidth, self.latency)
        return graph


def build(name, **settings):
    return topologies.get(name)(**settings)


def count(topology, mesh=(1, 8), axis="workers", op="all_reduce", algorithm="ring", payload=S, key="bandwidth"):
    network = topology.network(mesh[0] * mesh[1])
    plans = AlgorithmSelector(network, mesh, collectives_named(algorithm)).select_plans(axis, op, payload)
    entry = Ledger(MeshShape(*mesh), None).make_collective_entry(CollectiveOp(op, axis, "", "", "", payload), plans)
    return LinkTraffic(topology, network, mesh, key).count_per_step([(entry, 6)], 6)


@pytest.mark.parametrize(
    ("topology", "crossing_hops"),
    [
        *((build(name), 8) for name in ("star", "ring", "line", "full-mesh", "tree", "fat-tree")),
        (build("star", workers_per_host=4, host_bandwidth_per_worker=1e9), 2),
        (build("two-level"), 2),
        (build("two-level", island_size=2, upload=1e6), 4),
        (build("two-level", island_size=8), 0),
        (build("two-level", bandwidth=1e9, island_bandwidth=1e9, duplex="half"), 2),
        (build("two-level", bandwidth=1e12, speed=3.0, mtu=1500), 2),
        (build("two-level", placement=(0, 4, 1, 5, 2, 6, 3, 7)), 8),
        (build("rail-optimised", server_size=4), 2),
        (build("wan", regions={"a": 3, "b": 3, "c": 2}), 3),
        (build("wan", regions={"a": 3, "b": 5}, bandwidths=((None, 1e6), (2e6, None))), 2),
        (Shortcut(), 1),
    ],
)
def test_ring_all_reduce_closed_form(topology, crossing_hops):
    assert count(topology) == crossing_hops * 2 * 7 * S // 8


def test_placement_decides_which_axis_crosses():
    packed, spread = build("two-level"), build("two-level", placement=(0, 2, 4, 6, 1, 3, 5, 7), island_size=2)
    assert [count(packed, (2, 4), axis) for axis in ("replicas", "shards")] == [4 * 2 * S, 0]
    assert [count(spread, (2, 4), axis) for axis in ("replicas", "shards")] == [0, 2 * 6 * S]


def test_other_rate_keys_select_their_own_links():
    assert count(build("two-level"), key="island_bandwidth") == 14 * S
    shared = build("star", workers_per_host=4, host_bandwidth_shared=1e9)
    assert count(shared, key="host_bandwidth_shared") == 6 * 14 * S // 8


@pytest.mark.parametrize(("cap", "crossing_hops"), [(1e30, None), (10e9, 2), (1.5e9, 2), (1e9, 3), (1e6, 3)])
def test_file_topology_counts_capped_links(tmp_path, cap, crossing_hops):
    (tmp_path / "net.yaml").write_text(
        "hosts: [a, b, c]\nlinks:\n"
        "- {from: a, to: b, bandwidth: 1Gbit/s, latency: 1ms}\n"
        "- {from: b, to: c, bandwidth: 10Gbit/s, latency: 1ms}\n"
    )
    found = count(build("file", path=str(tmp_path / "net.yaml"), bandwidth=cap), (1, 3), payload=300)
    assert found == (crossing_hops and crossing_hops * 400)


@pytest.mark.slow
def test_large_all_to_all_closed_form():
    topology = build("two-level", island_size=8)
    assert count(topology, (1, 2048), op="all_to_all", algorithm="direct") == (2048 - 8) * S


@pytest.mark.slow
@pytest.mark.cover(41)
@pytest.mark.parametrize("algorithm", [*collectives.names(), "double_binary_tree(chunk=16KiB)"])
@pytest.mark.parametrize(
    "topology",
    [
        build("two-level", island_size=2, workers_per_host=2),
        build("rail-optimised", server_size=4),
        Shortcut(routing="ecmp"),
    ],
    ids=lambda topology: topology.topology,
)
def test_matches_routing_every_message(topology, algorithm):
    mesh, payload, network = (2, 6), 1_000_003, topology.network(12)
    planner, traffic = (
        AlgorithmSelector(network, mesh, collectives_named(algorithm)),
        LinkTraffic(topology, network, mesh),
    )
    links, ledger = find_links(topology, network), Ledger(MeshShape(*mesh), None)
    for op in OPS:
        root = int(op == "broadcast")
        for axis, groups in planner.groups.by_axis.items():
            plans = planner.select_plans(axis, op, payload, root)
            expected = sum(
                size * repeats
                for group, plan in zip(groups, plans, strict=True)
                for messages, repeats in plan.rounds(op, payload, len(group), root)
                for source, target, size in messages
                if links.intersection(network.route(group[source], group[target]).links)
            )
            entry = ledger.make_collective_entry(CollectiveOp(op, axis, "", "", "", payload, root), plans)
            assert traffic.count_per_step([(entry, 1)], 1) == expected, (op, axis)
