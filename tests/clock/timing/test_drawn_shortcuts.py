"""On drawn steps and networks, every shortcut gives the times of a simulation of all messages."""

import random

import numpy as np
import pytest

from simdist._src.clock.communication.algorithms import collectives, collectives_named
from simdist._src.clock.communication.algorithms.base import OPS
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.clock.network import flow_solver
from simdist._src.clock.network.builtin_topologies.fat_tree import FatTree
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.timing.bounded_cache import create_bounded_cache
from simdist._src.clock.timing.collectives.route_sets import RouteSet
from simdist._src.clock.timing.collectives.timed_messages import tabulate_messages
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.worker.program.transfer_labels import OWNER_OPS
from tests.clock.communication.algorithms.catalogue import REGISTERED
from tests.clock.timing.graph.test_evaluators_agree import Scrambled, assert_same_times
from tests.clock.timing.graph.test_symmetry import record_flows
from tests.clock.timing.test_shared_work import forget_networks, record_calls


def build_collective(op, axis, size, root=0):
    return CollectiveOp(op, axis, "optimizer", "w", "fp32", size, root=root)


def draw_case(seed):
    """Return a step, and a function that builds its simulator at a bandwidth."""
    draw = random.Random(seed)
    mesh = draw.choice([(2, 4), (3, 4), (5, 2), (1, 6), (4, 3)])
    workers = mesh[0] * mesh[1]
    links = {
        "latency": draw.choice([0.0, 1.3e-5, 1.1e-3]),
        "window": draw.choice([None, 3000]),
        "initial_window": draw.choice([None, 1]),
        "exact_chunks": draw.random() < 0.5,
    }
    topology = draw.choice(
        [
            Star(**links),
            Star(workers_per_host=2, **links),
            FatTree(oversubscription=2, **links),
            TwoLevel(island_size=mesh[1], island_bandwidth=3e8, **links),
            RailOptimised(server_size=2, **links),
        ]
    )
    step = []
    for _ in range(6):
        op = draw.choice([*OPS, *OWNER_OPS])
        axis = "shards" if op in OWNER_OPS else draw.choice(["replicas", "shards"])
        root = draw.randrange(mesh[1] - 1) if op in OWNER_OPS else 0
        size = draw.choice([0, 3, 60_000, draw.randrange(100_000)])
        step.append((build_collective(op, axis, size, root), ComputeOp(draw.uniform(0, 1e6))))
    algorithm = collectives_named(draw.choice(["ring", "gloo", draw.choice(collectives.names())]))
    slow = draw.choice([0, 0, 1, mesh[1]])
    compute = ComputeModel(1e9, (1.7,) * slow + (1.0,) * (workers - slow))
    overlap = Scrambled(seed=seed, streams=draw.choice([1, 4]))

    def build_simulator(bandwidth, latency=topology.latency, **options):
        network = topology.model_copy(update={"bandwidth": bandwidth, "latency": latency}).network(workers)
        return StepSimulator(network, mesh, algorithm, compute, overlap, **options)

    return tuple(step), build_simulator


@pytest.mark.slow(quick=40)
@pytest.mark.parametrize("seed", range(300))
def test_shortcuts_and_results_of_other_bandwidths_change_no_time(seed):
    step, build_simulator = draw_case(seed)
    shared = SharedResults()
    for bandwidth in (1e7, 7e7, 2e9):
        found = build_simulator(bandwidth, shared=shared).simulate(step)
        assert_same_times(found, build_simulator(bandwidth, exact=True).simulate(step), 0.0)


@pytest.mark.slow(quick=20)
@pytest.mark.parametrize("seed", range(300))
def test_results_of_other_latencies_change_no_time(seed):
    step, build_simulator = draw_case(seed)
    for latency in (2e-4, 7e-3, 0.0):
        found = build_simulator(7e7, latency, shared=SharedResults()).simulate(step)
        assert_same_times(found, build_simulator(7e7, latency, exact=True).simulate(step), 0.0)


@pytest.mark.slow
def test_times_do_not_depend_on_when_the_kernel_is_compiled(monkeypatch):
    for seed in range(20):
        step, build_simulator = draw_case(seed)
        ends = []
        for budget in (10**9, 150, 0):
            monkeypatch.setattr(flow_solver, "interpreter_budget", budget)
            ends.append(build_simulator(1e8, exact=True).simulate(step).end.tolist())
        assert ends[0] == ends[1] == ends[2]


@pytest.mark.parametrize("name", REGISTERED)
def test_even_chunks_add_at_most_one_byte_to_a_message(name):
    def expand(rounds):
        return np.array([message for messages, repeats in rounds for message in messages * repeats])

    plan = collectives_named(name)
    for op in OPS:
        if plan.stream(op, 1003, 6, 0) is None:
            exact, even = (expand(tabulate_messages(plan, op, 1003, 6, 0, evens).rounds) for evens in (False, True))
            assert exact.tolist() == expand(plan.rounds(op, 1003, 6)).tolist()
            assert {*map(tuple, (even - exact).tolist())} <= {(0, 0, 0), (0, 0, 1)}


def simulate(topology, mesh, *wave):
    workers = mesh[0] * mesh[1]
    compute = ComputeModel(1e9, (1.0,) * workers)
    return StepSimulator(topology.network(workers), mesh, collectives_named("ring"), compute).simulate((wave,))


@pytest.mark.parametrize(
    ("workers", "exact_chunks", "is_exact"), [(64, None, True), (66, None, False), (66, True, True), (64, False, False)]
)
def test_chunks_are_exact_up_to_64_workers_by_default(workers, exact_chunks, is_exact):
    """One chunk has a byte more than the others, and crosses each of the two links between the hosts once."""
    topology = Star(bandwidth=8, latency=0, workers_per_host=workers // 2, exact_chunks=exact_chunks)
    timing = simulate(topology, (1, workers), build_collective("reduce_scatter", "shards", 10 * workers + 1))
    assert timing.duration == 10 * (workers - 1) + (2 if is_exact else workers - 1)


def test_contending_rings_with_unequal_chunks_take_one_message_per_round(monkeypatch):
    started = record_flows(monkeypatch)
    simulate(
        Star(),
        (50, 3),
        build_collective("all_reduce", "replicas", 10_007),
        build_collective("all_gather", "shards", 31),
    )
    assert len(started) == 2 * 49 + 2


def test_a_ring_to_few_owners_takes_one_message_of_each_size_per_round(monkeypatch):
    started = record_flows(monkeypatch)
    from_owners = build_collective("gather_from_owners", "shards", 40_000, root=3)
    simulate(Star(), (1, 200), from_owners, build_collective("all_gather", "shards", 20_000))
    assert len(started) == 2 * 2 * 199


def test_equal_rounds_are_timed_once_and_routed_for_one_bandwidth(monkeypatch):
    forget_networks()
    routed = record_calls(monkeypatch, RouteSet, "__init__")
    timed = record_calls(monkeypatch, RouteSet, "time_segment")
    for rate in (8e3, 8e6):
        exchange = build_collective("all_to_owners", "shards", 3000, root=2)
        assert simulate(Star(bandwidth=rate, latency=0), (2, 20), exchange).duration == pytest.approx(19 * 8000 / rate)
    assert len(routed) == 19
    assert len(timed) == 2


@pytest.mark.parametrize("size", [1, 41, 1000])
def test_gloo_ring_that_skips_empty_chunks_is_routed_once(size, monkeypatch):
    forget_networks()
    routed = record_calls(monkeypatch, RouteSet, "__init__")
    arguments = (
        TwoLevel(island_size=6, latency=0.01).network(12),
        (1, 12),
        collectives_named("gloo"),
        ComputeModel(1e9, (1.0,) * 12),
    )
    step = ((build_collective("all_reduce", "shards", size),),)
    assert_same_times(*(StepSimulator(*arguments, exact=exact).simulate(step) for exact in (False, True)), 0.0)
    assert len(routed) == 2  # the data, and the notifications in the other direction


@pytest.mark.parametrize("key", ["latency", "message_overhead", "host_latency"])
def test_each_kind_of_delay_counts_as_latency(key):
    assert [Star(workers_per_host=2, **{"latency": 0, key: delay}).network(4).has_latency for delay in (0, 1e-6)] == [
        False,
        True,
    ]


def test_bounded_cache_drops_the_oldest_values_but_never_the_latest():
    cache = create_bounded_cache(10, int)
    for key, size in [("a", 4), ("b", 4), ("a", 5), ("c", 5)]:
        cache[key] = size
    assert [cache.get(key) for key in "abc"] == [5, None, 5]
    cache["d"] = 11
    assert [cache.get(key) for key in "acd"] == [None, None, 11]
