"""Compare route sets with simulating all messages of each round as flows through one network."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import Ring, collectives_named
from simdist._src.clock.communication.algorithms.base import OPS, Plan
from simdist._src.clock.communication.algorithms.gloo import GlooRing
from simdist._src.clock.communication.algorithms.transfers import SizeRotation
from simdist._src.clock.network import Network, Topology
from simdist._src.clock.network.builtin_topologies.fat_tree import FatTree
from simdist._src.clock.network.builtin_topologies.line import Line
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.torus import Torus
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.network.builtin_topologies.wan import Wan
from simdist._src.clock.timing.collectives import route_cache
from simdist._src.clock.timing.collectives.link_counts import CountedRouteSet
from simdist._src.clock.timing.collectives.route_cache import RouteCache
from simdist._src.clock.timing.collectives.route_sets import RouteSet
from simdist._src.clock.timing.collectives.segments import iter_segments
from simdist._src.clock.timing.collectives.uncontended import CollectiveProgress, run_phases, simulate_round
from tests.clock.communication.algorithms.catalogue import REGISTERED

#: networks on which messages of a ring share links in different ways, for 12 workers
TOPOLOGIES: dict[str, Topology] = {
    "star": Star(bandwidth=1e8),
    "star, shared hosts": Star(bandwidth=1e8, workers_per_host=3),
    "star, shared hosts with a limit": Star(
        bandwidth=1e8, workers_per_host=3, host_bandwidth_shared=3e8, host_latency=1e-6
    ),
    "star, hosts with links inside": Star(
        bandwidth=1e8, workers_per_host=3, host_bandwidth_per_worker=2e8, host_bandwidth_shared=3e8
    ),
    "two-level": TwoLevel(
        island_size=2, workers_per_host=2, host_bandwidth_shared=1e9, bandwidth=1e8, island_bandwidth=5e8
    ),
    "fat-tree": FatTree(bandwidth=1e8, oversubscription=3),
    "rail-optimised": RailOptimised(bandwidth=1e8, server_size=4),
    "line": Line(bandwidth=1e8),
    "torus": Torus(dims=(3, 4), bandwidth=1e8),
    "half duplex": Star(bandwidth=1e8, duplex="half"),
    "ecmp": FatTree(bandwidth=1e8, oversubscription=3, routing="ecmp"),
    "wan": Wan(regions={"a": 5, "b": 7}, bandwidth=1e8),
}
#: groups of 12 workers: all, or interleaved
GROUPS = {
    "one": np.arange(12).reshape(1, 12),
    "columns": np.arange(12).reshape(2, 6).T,
}


def network(name: str) -> Network:
    return TOPOLOGIES[name].network(12)


def by_hand(plan: Plan, op: str, payload: int, where: Network, groups: np.ndarray) -> np.ndarray:
    """Seconds of each group, from the rounds as the replay has them."""
    course = CollectiveProgress(len(groups), plan.in_flight(op), asks=plan.asks(op))
    for segment in iter_segments(plan.rounds(op, payload, groups.shape[1]), course.in_flight):
        course.add_segment(simulate_round(where, groups.tolist(), segment))
    return course.end_times


#: each plan on each network, with one kind of groups or the other in turn
CASES = [
    (name, list(GROUPS)[(at + nth) % 2], plan)
    for at, name in enumerate(TOPOLOGIES)
    for nth, plan in enumerate([*REGISTERED, "gloo_ring"])
]


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize(("name", "kind", "plan"), CASES)
def test_route_set_times_match_per_round_simulation(
    name: str, kind: str, plan: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counts, clusters, kinds of clusters and turns are ways to compute less, not something else."""
    carried = GlooRing() if plan == "gloo_ring" else collectives_named(plan)
    assert isinstance(carried, Plan)
    where, groups = network(name), GROUPS[kind]
    counted, looked_at = RouteCache(where), RouteCache(where)
    for nth, op in enumerate(OPS):
        # chunks that are alike for every second operation, and unlike ones for the others
        for payload in (12_000 + 7 * ((list(TOPOLOGIES).index(name) + nth) % 2), 5):
            expected = by_hand(carried, op, payload, where, groups)
            for book, many in ((counted, 1), (looked_at, route_cache.MIN_COUNTED_MESSAGES)):
                with monkeypatch.context() as patch:
                    patch.setattr(route_cache, "MIN_COUNTED_MESSAGES", many)
                    course = CollectiveProgress(len(groups), carried.in_flight(op), asks=carried.asks(op))
                    lanes = list(run_phases(carried.phases(op, payload, groups.shape[1], 0), book, groups, course))
                np.testing.assert_allclose(course.end_times, expected, rtol=1e-12, err_msg=f"{op} {payload} {many}")
            used = np.zeros((len(groups), len(where.links)), dtype=bool)
            for one in lanes:
                one.mark_used_links(used)
            for group, row in zip(groups.tolist(), used, strict=True):
                pairs = {m[:2] for transfers, _ in carried.rounds(op, payload, len(group)) for m in transfers}
                links = {link for s, t in pairs for link in where.route(group[s], group[t]).links}
                assert set(np.flatnonzero(row).tolist()) == links


@pytest.mark.slow
@settings(max_examples=50)
@given(
    name=st.sampled_from(list(TOPOLOGIES)),
    kind=st.sampled_from(list(GROUPS)),
    hop=st.sampled_from([1, -1]),
    late=st.integers(0, 1),
    data=st.data(),
)
def test_time_rotation_matches_segments_with_rolled_sizes(
    name: str, kind: str, hop: int, late: int, data: st.DataObject
) -> None:
    where, groups = network(name), GROUPS[kind]
    n = groups.shape[1]
    sizes = np.array(data.draw(st.lists(st.integers(0, 3), min_size=n, max_size=n))) * 1000
    member = np.arange(n)
    lanes = RouteSet(where, groups, member, (member + hop) % n)
    found = lanes.time_rotation(SizeRotation(sizes, hop, late), n - 1)
    for step in range(n - 1):
        expected = lanes.time_segment(sizes[(member - hop * (step + late)) % n])
        np.testing.assert_allclose(found.departed[step], expected.departed, rtol=1e-13)
        np.testing.assert_allclose(found.arrived[step], expected.arrived, rtol=1e-13)
        np.testing.assert_allclose(found.acknowledged[step], expected.acknowledged, rtol=1e-13)


@pytest.mark.parametrize("op", ["all_reduce", "all_gather", "reduce_scatter"])
@pytest.mark.parametrize("payload", [12_000, 12_007])
def test_ring_size_rotation_matches_its_messages(op: str, payload: int) -> None:
    phases = Ring().phases(op, payload, 12, 0)
    assert phases
    for phase in phases:
        assert phase.turn is not None
        sizes, hop, late = phase.turn
        for step in range(phase.steps):
            *_, size = phase.moves(step).messages()
            np.testing.assert_array_equal(size, sizes[(np.arange(12) - hop * (step + late)) % 12])


def test_identical_clusters_are_drained_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A ring over 256 hosts of 8 workers: 511 rounds of 2048 messages, but few rows of sizes within a host."""
    from simdist._src.clock.timing.collectives import route_sets as module

    drains = []
    monkeypatch.setattr(module, "drain", lambda *what: drains.append(len(what[1])) or np.array(what[2], dtype=float))
    topology = Star(workers_per_host=8, host_bandwidth_shared=1e12)
    groups, course = np.arange(2048).reshape(1, -1), CollectiveProgress(1, 1)
    list(
        run_phases(
            Ring().phases("all_reduce", 2048 * 1000 + 77, 2048, 0), RouteCache(topology.network(2048)), groups, course
        )
    )
    assert set(drains) == {7}
    assert len(drains) <= 2 * 7


def test_route_cache_evicts_above_its_memory_limit(monkeypatch) -> None:
    """A pairwise exchange has other lanes in every round: they are not all kept."""
    monkeypatch.setattr(RouteCache, "_REMEMBERED", 1_000_000)
    book = RouteCache(Star().network(64))
    groups, course = np.arange(64).reshape(1, -1), CollectiveProgress(1, 1)
    list(run_phases(Ring().phases("all_to_all", 640, 64, 0), book, groups, course))
    assert len(book._known) == 1_000_000 // (64 * 1024)


#: where the slowest messages do not come the longest way, or paths depend on more than the switches at their ends
LOOKED_AT = ["fat-tree", "ecmp"]


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_uniform_messages_are_timed_from_counts_on_most_topologies(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Everybody to everybody: mostly counts decide."""
    monkeypatch.setattr(route_cache, "MIN_COUNTED_MESSAGES", 1)
    book, groups, course = RouteCache(network(name)), GROUPS["one"], CollectiveProgress(1, 1)
    (lanes,) = run_phases(collectives_named("direct").phases("all_to_all", 12_000, 12, 0), book, groups, course)
    assert isinstance(lanes, CountedRouteSet)
    assert ("exact" in vars(lanes)) == (name in LOOKED_AT)


def test_route_cache_distinguishes_group_sizes() -> None:
    """Two groups of two are not one of four: the same workers in the same order."""
    book, one, other = RouteCache(Star().network(4)), np.array([0]), np.array([1])
    pairs, all_four = (book.get_routes(np.arange(4).reshape(shape), one, other) for shape in ((2, 2), (1, 4)))
    assert len(pairs.time_segment(np.array([8])).departed) == 2
    assert len(all_four.time_segment(np.array([8])).departed) == 1
