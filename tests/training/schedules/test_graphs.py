"""Gossip graphs: mixing matrices, spectral gaps and connectivity, against networkx and closed forms."""

import math

import networkx as nx
import numpy as np
import pytest
from pydantic import ValidationError

from simdist._src.training.schedules.decentralized.graphs import GraphSequence, GraphSettings, mixing_matrix
from simdist.errors import InputError

GRAPHS = ["ring", "complete", "star", "exponential", "torus", "matching", "regular", "erdos_renyi"]


def build(replicas, seed=0, **settings):
    return GraphSequence(GraphSettings(**settings), replicas, seed)


def get_matrix(graphs, index=0):
    return graphs.get_mixing(index).to_dense().numpy()


def to_networkx(graphs, index=0):
    return nx.from_dict_of_lists(dict(enumerate(graphs.get_mixing(index).targets)))


@pytest.mark.slow
@pytest.mark.parametrize("graph", GRAPHS)
def test_matrices_are_doubly_stochastic_and_senders_match_receivers(graph):
    for replicas in range(1, 13):
        graphs = build(replicas, graph=graph, redraw=True)
        for index in range(4):
            (sources, targets), matrix = graphs.get_mixing(index), get_matrix(graphs, index)
            assert (matrix >= 0).all()
            np.testing.assert_allclose([matrix.sum(0), matrix.sum(1)], 1)
            sent = {(i, j) for i, own in enumerate(targets) for j in own}
            assert sent == {(j, i) for i, own in enumerate(sources) for j in own if j != i}


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    ("graph", "expected"),
    [
        ("ring", nx.cycle_graph(7)),
        ("star", nx.star_graph(5)),
        ("complete", nx.complete_graph(5)),
        ("torus", nx.grid_2d_graph(3, 4, periodic=True)),
        ("torus", nx.grid_2d_graph(2, 3, periodic=True)),
    ],
)
def test_fixed_graphs_equal_those_of_networkx(graph, expected):
    expected = nx.convert_node_labels_to_integers(expected, ordering="sorted")
    assert nx.utils.edges_equal(to_networkx(build(len(expected), graph=graph)).edges, expected.edges)


def test_an_edge_list_gets_metropolis_hastings_weights():
    matrix = mixing_matrix(GraphSettings(edges=[[0, 1], [1, 0], [1, 2], [1, 3], [2, 3]]), 4)
    np.testing.assert_allclose(12 * matrix.numpy(), [[9, 3, 0, 0], [3, 3, 3, 3], [0, 3, 5, 4], [0, 3, 4, 5]])


def test_rounds_cycle_through_a_sequence_of_edge_lists():
    graphs = build(3, edges=[[[0, 1]], [], [[1, 2]]])
    assert [list(to_networkx(graphs, index).edges) for index in range(4)] == [[(0, 1)], [], [(1, 2)], [(0, 1)]]
    assert GraphSettings(**graphs.settings.model_dump(mode="json")) == graphs.settings


def test_the_exponential_graph_of_six_replicas_has_three_hops():
    graphs = build(6, graph="exponential")
    assert [graphs.get_mixing(index).targets[5] for index in range(4)] == [[0], [1], [3], [0]]


def test_random_graphs_have_the_requested_degrees():
    for degree in (1, 3, 8, 9):
        assert {count for _, count in to_networkx(build(10, graph="regular", degree=degree)).degree} == {degree}
    assert sorted(map(len, build(7, graph="matching").get_mixing(0).targets)) == [0] + 6 * [1]
    edges = to_networkx(build(100, graph="erdos_renyi", edge_probability=0.2)).number_of_edges()
    assert abs(edges - 0.2 * 4950) < 4 * math.sqrt(4950 * 0.2 * 0.8)


@pytest.mark.slow
def test_a_random_peer_is_uniform_and_chosen_with_the_edge_probability():
    graphs = build(4, graph="random_peer", edge_probability=0.3)
    matrices = np.stack([get_matrix(graphs, index) for index in range(1000)])
    assert {tuple(row) for row in np.sort(matrices).reshape(-1, 4)} == {(0, 0, 0, 1), (0, 0, 0.5, 0.5)}
    np.testing.assert_allclose(matrices.mean(0), 0.8 * np.eye(4) + 0.05, atol=0.025)


@pytest.mark.parametrize("graph", ["matching", "random_peer", "regular", "erdos_renyi"])
def test_random_graphs_depend_only_on_the_seed_and_the_round(graph):
    def draw(index, seed=0, **settings):
        return build(12, seed, graph=graph, **settings).get_mixing(index)

    assert draw(0, redraw=False) == draw(5, redraw=False) != draw(0, 1, redraw=False)
    assert draw(5, redraw=True) == draw(5, 1, redraw=True, graph_seed=0) != draw(4, redraw=True)
    assert (draw(0) != draw(1)) == (graph in ("matching", "random_peer"))


@pytest.mark.parametrize(
    ("replicas", "settings", "gap"),
    [
        (9, {"graph": "ring"}, 1 - (1 + 2 * math.cos(2 * math.pi / 9)) / 3),
        (25, {"graph": "torus"}, 1 - (3 + 2 * math.cos(2 * math.pi / 5)) / 5),
        (6, {"graph": "star"}, 1 / 6),
        (7, {"graph": "complete"}, 1),
        (16, {"graph": "exponential"}, 1),
        # The matrices are circulant, and the product of their eigenvalues is largest at the frequency 1 / 6.
        (6, {"graph": "exponential"}, 1 - (math.cos(math.pi / 6) / 4) ** (1 / 3)),
        (8, {"graph": "matching"}, 1 - math.sqrt(3 / 7)),
        (10, {"graph": "regular", "degree": 3, "redraw": True}, 1 - math.sqrt((10 / 4 - 1) / 9)),
        (4, {"edges": [[0, 1], [2, 3]]}, 0),
        (3, {"edges": 50 * [[[0, 1], [1, 2]]]}, 1 / 3),
    ],
)
def test_the_spectral_gap_equals_the_closed_form(replicas, settings, gap):
    assert build(replicas, **settings).compute_spectral_gap() == pytest.approx(gap, abs=1e-8)


@pytest.mark.external
def test_the_spectral_gap_of_a_regular_graph_follows_from_the_spectrum_of_networkx():
    graphs = build(14, graph="regular", degree=3)
    eigenvalues = np.sort(np.abs(1 + nx.adjacency_spectrum(to_networkx(graphs)))) / 4
    assert graphs.compute_spectral_gap() == pytest.approx(1 - eigenvalues[-2], abs=1e-8)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("graph", ["matching", "random_peer", "erdos_renyi"])
def test_the_gap_of_a_redrawn_graph_predicts_the_mean_squared_consensus_distance(graph):
    graphs, x = build(9, graph=graph, edge_probability=0.3, redraw=True), np.arange(9.0) - 4
    ratios = [np.var(get_matrix(graphs, index) @ x) / np.var(x) for index in range(1000, 3000)]
    assert np.mean(ratios) == pytest.approx((1 - graphs.compute_spectral_gap()) ** 2, abs=0.015)


@pytest.mark.external
def test_components_equal_those_of_networkx_and_cause_a_warning():
    graphs = build(20, graph="erdos_renyi", edge_probability=0.08)
    assert graphs.find_components() == sorted(map(sorted, nx.connected_components(to_networkx(graphs))))
    assert ["disconnected" in note for note in graphs.review()] == [True]
    assert build(20, graph="erdos_renyi", edge_probability=0.08, redraw=True).review() == []
    assert build(3, edges=[[[0, 1]], [[1, 2]]]).review() == []


def test_unused_settings_and_a_degenerate_torus_cause_warnings():
    assert [note.split()[0] for note in build(7, graph="torus", degree=3).review()] == [
        "schedule.degree",
        "schedule.graph:",
    ]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"graph": "regular", "degree": 3}, "schedule.degree: got 3"),
        ({"graph": "regular", "degree": 6}, "schedule.degree: got 6"),
        ({"graph": "custom"}, "schedule.edges"),
        ({"edges": [[0, 5]]}, r"schedule.edges: got \[0, 5\]"),
        ({"edges": [[[0, 1]], [[2, 2]]]}, r"schedule.edges: got \[2, 2\]"),
    ],
)
def test_graphs_that_do_not_exist_are_rejected(settings, message):
    with pytest.raises(InputError, match=message):
        build(5, **settings)


@pytest.mark.parametrize("edges", [[0, 1], [[0, 1, 2]], [[0, -1]], "0-1"])
def test_malformed_edges_are_rejected(edges):
    with pytest.raises(ValidationError, match="edges"):
        GraphSettings(edges=edges)
