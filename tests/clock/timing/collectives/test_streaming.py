"""A streaming collective takes the time of its busiest link and pays its latency once."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import OPS, Plan, collectives_named
from simdist._src.clock.communication.algorithms.pipelining import Stream
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.collectives.timed_messages import tabulate_messages
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.step_time import StepSimulator
from simdist.network import FatTree, RailOptimised, Star, Topology, TwoLevel
from tests.clock.communication.algorithms.catalogue import PLANS

STREAMED = [name for name, plan in PLANS.items() if any(plan(6).stream(op, 600, 6, 0) for op in OPS)]
GB = 10**9
#: of 16 GPUs, two servers of eight, by the cards of each: 200 Gbit/s a card
CARDS = (8, 4, 2, 1)


def rails(cards: int, servers: int = 2, **settings: object) -> RailOptimised:
    return RailOptimised.model_validate({"bandwidth": 200e9, "latency": 1e-6, "cards": cards, **settings})


def seconds(topology: Topology, workers: int, plan: str, op: str, payload: int) -> float:
    """How long one collective of all workers takes in a step of its own."""
    network = topology.network(workers)
    step = ((CollectiveOp(op, "workers", "optimizer", "w", "fp32", payload),),)
    compute = ComputeModel(1.0, (1.0,) * workers)
    return StepSimulator(network, (1, workers), collectives_named(plan), compute).simulate(step).duration


def streams(name: str, members: int, payload: int) -> list[tuple[str, Plan, Stream]]:
    plan = PLANS[name](members)
    found = [(op, plan, plan.stream(op, payload, members, 0)) for op in OPS]
    return [(op, plan, stream) for op, plan, stream in found if stream is not None]


@pytest.mark.slow
@pytest.mark.parametrize("name", STREAMED)
@given(members=st.integers(2, 13), payload=st.integers(0, 10**6))
@settings(max_examples=25)
def test_stream_edges_and_bytes_match_the_rounds(name: str, members: int, payload: int) -> None:
    """All of it, between the same members as the rounds: what is rounded up is a byte for each connection."""
    for op, plan, stream in streams(name, members, payload):
        edges = len(stream.edges.source)
        assert 0 <= edges * stream.size - plan.total_sent(op, payload, members) <= edges
        if payload >= edges:
            pairs = {message[:2] for round_, _ in plan.rounds(op, payload, members) for message in round_}
            assert set(zip(stream.edges.source.tolist(), stream.edges.target.tolist(), strict=True)) == pairs


@pytest.mark.slow
@pytest.mark.parametrize("name", STREAMED)
@given(members=st.integers(2, 13), payload=st.integers(0, 10**9), more=st.floats(0, 1), far=st.floats(0, 1))
@settings(max_examples=25)
def test_stream_time_is_bounded_by_and_monotonic_in_link_time(
    name: str, members: int, payload: int, more: float, far: float
) -> None:
    """Nor does it gain by slower or longer ones."""
    for _, _, stream in streams(name, members, payload):
        near = np.full(len(stream.edges.source), 1e-6)
        least = stream.seconds(0.01, near)
        assert least >= 0.01
        assert stream.seconds(0.01 + more, near) >= least * (1 - 1e-12)
        assert stream.seconds(0.01, near + far) >= least * (1 - 1e-12)


@pytest.mark.parametrize("cards", CARDS)
@pytest.mark.parametrize("op", ["all_reduce", "all_gather", "reduce_scatter"])
def test_inter_server_bandwidth_is_the_sum_over_nics(op: str, cards: int) -> None:
    """A ring among n sends (n - 1)/n of the payload through each server's cards, twice for an all-reduce."""
    payload = 16 * GB
    sent = (2 if op == "all_reduce" else 1) * 15 / 16 * payload
    for plan in ("ring", "nccl(algorithm=ring, gpu=a100)"):
        found = seconds(rails(cards), 16, plan, op, payload)
        assert found == pytest.approx(8 * sent / (cards * 200e9), rel=0.01), plan


@pytest.mark.parametrize("cards", CARDS)
@pytest.mark.parametrize("servers", [2, 3, 4])
def test_ring_load_is_balanced_across_nics(cards: int, servers: int) -> None:
    """Bytes by link: one ring comes and one goes over each card."""
    network = rails(cards).network(8 * servers)
    planner = AlgorithmSelector(network, (1, 8 * servers), collectives_named("ring"))
    (plan,) = planner.select_plans("workers", "all_gather", GB)
    load = dict.fromkeys(network.links, 0)
    for transfers, repeat in tabulate_messages(plan, "all_gather", GB, 8 * servers, 0, evens=False).rounds:
        for source, target, size in transfers:
            for link in network.route(source, target).links:
                load[network.links[link]] += repeat * size
    up = {name: size for name, size in load.items() if "->rail" in name}
    assert len(up) == cards * servers
    share = (8 * servers - 1) / (8 * servers) * GB / cards
    assert list(up.values()) == pytest.approx([share] * len(up), abs=20)


@pytest.mark.parametrize("topology", [*map(rails, CARDS), Star(workers_per_host=8)], ids=[*map(str, CARDS), "hosts"])
@pytest.mark.parametrize("plan", ["ring", "double_binary_tree", "nccl"])
def test_spread_placement_is_as_fast_as_packed(plan: str, topology: Topology) -> None:
    """A ring in order of workers would leave the server at each of them."""
    dealt = topology.model_copy(update={"placement": "spread"})
    packed, spread = (seconds(one, 16, plan, "all_reduce", GB) for one in (topology, dealt))
    assert spread == pytest.approx(packed, rel=0.01)


def test_tree_latency_is_paid_per_level_not_per_chunk() -> None:
    """Two trees of 64, height 6: a thousand pieces more do not wait a thousand times."""
    near, far = (
        seconds(Star(bandwidth=400e9, latency=latency), 64, "double_binary_tree", "all_reduce", GB)
        for latency in (0.0, 10e-6)
    )
    assert far - near == pytest.approx(12 * 20e-6, rel=0.2)


def test_tree_with_one_slot_stalls_on_acknowledgements() -> None:
    far = Star(bandwidth=400e9, latency=1e-3)
    one, eight = (seconds(far, 8, f"double_binary_tree(slots={slots})", "all_reduce", 64 * 2**20) for slots in (1, 8))
    assert one > 4 * eight


TOPOLOGIES = {
    "8 cards": rails(8, server_size=8),
    "2 cards": rails(2),
    "1 card": rails(1),
    "two-level": TwoLevel(island_size=4),
    "fat-tree": FatTree(),
    "shared hosts": Star(workers_per_host=4),
}
MESHES = [(1, 16), (2, 8), (8, 2), (4, 4), (16, 1)]


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize("plan", ["ring", "double_binary_tree", "nccl", "nccl(gpu=a100)"])
@pytest.mark.parametrize(
    ("name", "mesh"),
    # three of five meshes for each topology, by turns
    [(name, mesh) for at, name in enumerate(TOPOLOGIES) for nth, mesh in enumerate(MESHES) if (at + nth) % 5 % 2 == 0],
)
def test_closed_form_stream_time_matches_the_replay(plan: str, name: str, mesh: tuple[int, int]) -> None:
    step = tuple(
        (CollectiveOp(op, axis, "optimizer", "w", "fp32", payload),)
        for op, payload in (("all_reduce", 10**7), ("all_gather", 10**5), ("all_reduce", 100), ("broadcast", 10**6))
        for axis in ("shards", "replicas", "workers")
    )
    network, compute = TOPOLOGIES[name].network(16), ComputeModel(1.0, (1.0,) * 16)
    closed, replayed = (
        StepSimulator(network, mesh, collectives_named(plan), compute, exact=exact).simulate(step).finish
        for exact in (False, True)
    )
    assert closed == pytest.approx(replayed, rel=1e-12)


@pytest.mark.parametrize("plan", ["nccl", "ring", "gloo"])
@pytest.mark.parametrize("op", ["all_reduce", "all_to_all", "reduce_scatter"])
def test_closed_form_matches_the_replay_with_jitter_and_slow_start(plan: str, op: str) -> None:
    """What a collective meets of its links is what they carry once its first window has been waited for."""
    network = rails(8, latency=1e-3, jitter={"sigma": 0.3, "every": 0.01}, initial_window=10).network(16)
    step, compute = ((CollectiveOp(op, "replicas", "optimizer", "w", "fp32", 10**7),),), ComputeModel(1.0, (1.0,) * 16)
    closed, replayed = (
        StepSimulator(network, (2, 8), collectives_named(plan), compute, exact=exact).simulate(step).finish
        for exact in (False, True)
    )
    assert closed == pytest.approx(replayed, rel=1e-12)


def test_empty_collective_is_simulated_when_groups_share_links() -> None:
    """gloo sends nothing for an empty payload, and groups of unlike length have no closed form."""
    places = (22, 3, 0, 9, 8, 23, 17, 10, 16, 11, 5, 19, 18, 13, 1, 14)
    network = rails(8, duplex="half", placement=places).network(16)
    step = tuple((CollectiveOp("reduce_scatter", "replicas", "optimizer", "w", "fp32", size),) for size in (10**5, 0))
    gather = ((CollectiveOp("all_gather", "replicas", "optimizer", "w", "fp32", 10**5),),)
    compute = ComputeModel(1.0, (1.0,) * 16)
    simulator = StepSimulator(network, (2, 8), collectives_named("gloo"), compute)
    assert simulator.simulate(gather + step).duration > 0


@pytest.mark.parametrize("rate", [1e8, 1e10])
@pytest.mark.parametrize("window", [None, 100_000])
def test_a_constant_trace_gives_the_times_of_its_rate(tmp_path, rate, window):
    path = tmp_path / "trace.csv"
    path.write_text(f"seconds,bandwidth\n0,{rate:.0f}bit/s\n")
    constant = Star(bandwidth=rate, latency=1e-4, window=window)
    traced = Star(bandwidth=1e9, latency=1e-4, window=window, trace={"path": str(path)})
    expected = pytest.approx(seconds(constant, 4, "nccl", "all_gather", GB), rel=1e-3)

    assert seconds(traced, 4, "nccl", "all_gather", GB) == expected
    selector = AlgorithmSelector(traced.network(4), (1, 4), collectives_named("nccl"))
    [plan] = selector.select_plans("workers", "all_gather", GB)
    assert selector.uncontended_seconds((0, 1, 2, 3), "all_gather", GB, 0, plan) == expected


@pytest.mark.parametrize("name", STREAMED)
def test_a_trace_of_the_nominal_rate_changes_no_duration(tmp_path, name):
    path = tmp_path / "trace.csv"
    path.write_text("seconds,factor\n0,1\n")
    networks = [Star(bandwidth=4e12, latency=1e-6, trace=trace).network(8) for trace in (None, {"path": str(path)})]
    constant, traced = (AlgorithmSelector(network, (1, 8), collectives_named("ring")) for network in networks)
    for op, plan, _ in streams(name, 8, GB):
        call = (tuple(range(8)), op, GB, 0, plan)
        assert traced.uncontended_seconds(*call) == pytest.approx(constant.uncontended_seconds(*call))
