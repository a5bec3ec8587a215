"""Routes through hubs equal those of the plain search."""

from __future__ import annotations

import itertools
import random

import networkx as nx
import pytest

from simdist._src.clock.network import hub_routes
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.routing import RouteFinder


def build_random_graph(seed: int) -> nx.DiGraph[str]:
    """Return a directed graph with three hubs, many ties, and nodes that some hubs cannot reach."""
    rng, graph = random.Random(seed), nx.DiGraph()
    hubs, others = [f"hub{n}" for n in range(3)], [f"node{n}" for n in range(20)]
    graph.add_nodes_from(rng.sample(hubs + others, 23))
    pairs = [pair for hub in hubs for node in others for pair in ((hub, node), (node, hub)) if rng.random() < 0.4]
    for source, target in pairs + [tuple(rng.sample(hubs + others, 2)) for _ in range(10)]:
        graph.add_edge(source, target, latency=rng.randrange(3) * 1e-6)
    return graph


GRAPHS = [RailOptimised(server_size=4, cards=cards).graph(30) for cards in (1, 2, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("graph", [*GRAPHS, *map(build_random_graph, range(20))])
def test_paths_equal_those_of_the_plain_search(graph: nx.DiGraph[str], monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = [(source, target) for source in graph for target in sorted(nx.descendants(graph, source))]
    paths = []
    for degree in (6, 10**6):
        monkeypatch.setattr(hub_routes, "MIN_HUB_DEGREE", degree)
        paths.append(list(itertools.starmap(RouteFinder(graph, {}).path, pairs)))
    assert paths[0] == paths[1]


@pytest.mark.slow
def test_routes_between_servers_need_one_search_per_rail() -> None:
    topology = RailOptimised()
    finder, hosts = RouteFinder(topology.graph(256), {}), topology.hosts(256)
    for index, host in enumerate(hosts):
        finder.path(host, hosts[(index + 9) % 256])
    assert len(finder._destinations) == 8
