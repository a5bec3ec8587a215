"""Compare the ``nccl`` profile with NCCL's cost model, transcribed here from its source."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import product

import numpy as np
import pytest

from simdist._src.clock.communication.algorithms import Plan, collectives_named
from simdist._src.clock.communication.algorithms.nccl import NcclAllToAll, NcclPat, NcclTree
from simdist._src.clock.communication.algorithms.nvls import Nvls
from simdist._src.clock.network import Network
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.network.builtin_topologies.wan import Wan
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector

KiB, MiB, GiB = 2**10, 2**20, 2**30
SIZES = [KiB * 12**power for power in range(7)]


def ncclTopoGetAlgoTime(
    op: str, size: int, nodes: int, each: int, cards: int, card: float, nvlink: float = 370.8
) -> dict[str, float]:
    """NCCL 2.30.7, src/graph/tuning.cc, H100 and Intel hosts: microseconds of ring, tree, PAT and NVLS.

    Args:
        nodes, each, cards: servers, GPUs and network cards of each.
        card, nvlink: GB/s of a card and of a GPU.
    """
    ranks, row = nodes * each, min(nodes, 3) - 1
    total = nvlink if nodes == 1 else min(cards * card, nvlink * each / max(each - 1, 1))
    channels = 8 if nodes == 1 else cards * (2 if card >= 25 and cards <= 4 else 1)
    steps = 2 * (ranks - 1) if op == "all_reduce" else ranks - 1
    inter = 0 if nodes == 1 else (2 if op == "all_reduce" else 1) * (nodes - 1)
    found = {"ring": math.inf}
    for protocol in range(3):
        bus = [min([141.0, 39.0, 20.4][row], total * 0.5), min(total * 0.92, channels * 36.7), total][protocol]
        if nodes == 1 and protocol == 1:
            bus = total * 0.92
        intra = max([0.6, 1.9, 3.4][protocol], 0 if nodes == 1 else [1.0, 1.0, 3.0][protocol])
        net = ([5.0, 8.5, 14.0] if each == 1 else [2.7, 4.0, 14.0])[protocol]
        latency = [6.6, 14.0, 8.4][protocol] + (steps - inter) * intra + inter * net
        if protocol == 2 and nodes > 1 and op == "all_reduce" and size // (channels * ranks) >= 64:
            latency *= 1.4
        found["ring"] = min(found["ring"], latency + size / (1000 * bus * ranks / steps))
    if op != "all_reduce":
        if each == 1:
            found["pat"] = 8 + int(math.log2(nodes)) * 14 / 3.5 + 2.8 * ranks + size / (1000 * total * 0.75)
        return found
    corrections = [
        [1, 1, 1, 1, 0.9, 0.8, 0.7, 0.7, 0.7, 0.7, 0.6, 0.5, 0.4, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1, 1, 1, 1, 1],
        [1, 1, 1, 1, 1, 0.9, 0.8, 0.8, 0.8, 0.7, 0.6, 0.6, 0.6, 0.6, 0.6, 0.6, 0.8, 0.9, 0.9, 0.9, 0.9, 1, 1, 1],
        [0.9] * 7 + [0.8, 0.7, 0.6, 0.6, 0.5, 0.5, 0.5, 0.5, 0.6, 0.7, 0.8, 0.7, 0.7, 0.8, 0.9, 0.9, 0.9],
    ]
    found["tree"] = math.inf
    for protocol in range(3):
        # within a server there are as many channels as it needs; up to two servers the rate is bwIntra, which for trees
        # between two is twice that of the cards: each edge carries half (78 GB/s over cards of 50 on AWS p4de)
        rate = min(2 * total, nvlink) if nodes == 2 else total
        bus = rate * 0.92 if nodes == 1 else min(rate * 0.92, channels * [38.7, 41.4, 36.0][row])
        if protocol == 0:
            bus = min(bus / 3.8, [141.0, 39.0, 20.4][row])
        if protocol == 1:
            bus = bus * 7 / 9 if nodes == 1 else min(bus * 120 / 128, channels * [36.7, 36.7, 29.0][row])
        if nodes > 1 and cards == each:  # maxTreePattern: each GPU has all traffic of its own card
            bus *= 0.85
        log_size = int(math.log2(size >> 6))
        if log_size < 23:
            bus *= corrections[protocol][log_size]
        hops = (each - 1) * [0.6, 1.25, 4.0][protocol] + int(math.log2(nodes)) * [5.0, 8.5, 14.0][protocol]
        found["tree"] = min(found["tree"], [6.8, 14.0, 8.4][protocol] + 2 * hops + size / (1000 * bus * 0.5))
    if each == cards == 8:
        heads = 8
        bus = heads * 2 * 0.85 * 40 * (heads - 1) / heads
        latency = 25.0
        if nodes > 1:
            bus = min(bus, heads * card * (2 if nodes == 2 else 1), heads * (57.7 if nodes == 2 else 45.5))
            latency += 2 * int(math.log2(nodes)) * 20.9
        found["nvls"] = latency + size / (1000 * bus * ranks / steps)
    return found


def priced(network: Network, op: str, size: int, profile: str = "nccl") -> tuple[Plan, float, Callable[[Plan], float]]:
    """Return what is chosen for all workers, its seconds, and how to price something else."""
    planner = AlgorithmSelector(network, (1, network.workers), collectives_named(profile))
    (plan,) = planner.select_plans("workers", op, size)

    def seconds(plan: Plan) -> float:
        return planner.uncontended_seconds(tuple(range(network.workers)), op, size, 0, plan)

    return plan, seconds(plan), seconds


#: servers, GPUs of each, cards of each
MACHINES = [(1, 8, 8), *product((2, 4, 8), (8,), (8, 4, 1)), *product((2, 4, 64), (1,), (1,))]


@pytest.fixture(scope="module")
def grid() -> list[tuple[tuple[int, int, int], str, int, float, float, float]]:
    """Machine, operation, size; seconds of the choice, of the cheapest of those to be had, and of NCCL's model."""
    found = []
    for servers, each, cards in MACHINES:
        topology = RailOptimised(bandwidth=48 * 8e9, latency=1e-6, server_size=each, cards=cards)
        network = topology.network(servers * each)
        for op in ("all_reduce", "all_gather", "reduce_scatter"):
            for size in SIZES:
                _, seconds, _ = priced(network, op, size)
                forced = [priced(network, op, size, f"nccl(algorithm={one})")[1] for one in ("ring", "tree", "nvls")]
                model = min(ncclTopoGetAlgoTime(op, size, servers, each, cards, 48).values()) * 1e-6
                found.append(((servers, each, cards), op, size, seconds, min(forced), model))
    return found


@pytest.mark.external
@pytest.mark.slow
def test_prices_are_those_of_nccl_s_model(
    grid: list[tuple[tuple[int, int, int], str, int, float, float, float]],
) -> None:
    off = [(*row[:3], round(row[3] / row[5], 2)) for row in grid if not 0.8 <= row[3] / row[5] <= 1.25]
    assert not off, off


@pytest.mark.slow
def test_the_choice_is_the_cheapest(grid: list[tuple[tuple[int, int, int], str, int, float, float, float]]) -> None:
    right = [seconds <= least * (1 + 1e-9) for *_, seconds, least, _ in grid]
    assert sum(right) >= 0.95 * len(right)


@pytest.mark.external
@pytest.mark.parametrize(("servers", "each"), [(2, 8), (8, 8), (64, 1)])
def test_it_leaves_trees_where_nccl_does(servers: int, each: int) -> None:
    """NCCL gives them 0.85 of their rate where each GPU has a card: without it they took up to 1.39 of the least."""
    network = RailOptimised(bandwidth=48 * 8e9, latency=1e-6, server_size=each, cards=each).network(servers * each)
    for size in (2**power for power in range(16, 30)):
        model = ncclTopoGetAlgoTime("all_reduce", size, servers, each, each, 48)
        name = priced(network, "all_reduce", size)[0].name
        assert model[{"double_binary_tree": "tree"}.get(name, name)] <= 1.15 * min(model.values()), size


def test_trees_for_short_and_rings_for_long_all_reduces() -> None:
    for members in (4, 8, 64):
        network = Star(bandwidth="400Gbit/s", latency="1us").network(members)
        names = [priced(network, "all_reduce", KiB << power)[0].name for power in range(0, 24, 2)]
        switch = names.index("ring")
        assert names == ["double_binary_tree"] * switch + ["ring"] * (len(names) - switch)


@pytest.mark.external
@pytest.mark.parametrize(("cards", "measured"), [(8, 183e9), (4, 88.5e9)])
def test_two_servers_of_a100_reach_what_was_measured(cards: int, measured: float) -> None:
    """Cards of 200 Gbit/s: 178 to 188 GB/s with eight a server (Argonne, Azure), 86 to 91 with four (ABCI, nccl#1048).

    PCIe 4 lets 192 of the 200 pass (src/graph/topo.cc).
    """
    network = RailOptimised(bandwidth="192Gbit/s", latency="1us", cards=cards, server_bandwidth=240 * 8e9).network(16)
    _, seconds, _ = priced(network, "all_reduce", 3 * GiB, "nccl(gpu=a100, cpu=amd)")
    assert 2 * 15 / 16 * 3 * GiB / seconds == pytest.approx(measured, rel=0.1)


def test_it_follows_the_rate_of_the_network() -> None:
    """Ten times the bandwidth: trees for longer messages, as latency counts for more."""

    def switch(bandwidth: str) -> int:
        network = Star(bandwidth=bandwidth, latency="1us").network(16)
        return next(p for p in range(40) if priced(network, "all_reduce", 1 << p)[0].name == "ring")

    assert switch("10Gbit/s") < switch("100Gbit/s")


def test_pat_is_for_one_gpu_a_server() -> None:
    assert priced(Star(bandwidth="400Gbit/s").network(16), "all_gather", 64 * KiB)[0].name == "bruck"
    assert priced(RailOptimised(bandwidth="400Gbit/s").network(16), "all_gather", 64 * KiB)[0].name == "ring"


def test_a_long_wire_counts_though_nccl_does_not_know_it() -> None:
    near, far = (priced(Star(bandwidth="400Gbit/s", latency=one).network(64), "all_reduce", MiB) for one in (0, 1e-3))
    assert near[0] == far[0]
    assert far[1] - near[1] == pytest.approx(12 * 2e-3, rel=0.01)


def test_what_nccl_adds_for_a_plateau_does_not_lengthen_the_wire() -> None:
    near, far = (priced(Star(bandwidth="1Gbit/s", latency=one).network(4), "all_reduce", GiB) for one in (0, 0.005))
    assert near[0].name == far[0].name == "ring"
    assert far[1] - near[1] == pytest.approx(6 * 2 * 0.005, rel=0.005)


@pytest.mark.parametrize("size", [MiB, 64 * MiB, GiB])
def test_more_bandwidth_between_regions_is_never_slower(size: int) -> None:
    """NCCL knows neither how long nor how fast an ocean's link is, so that it chooses by the cards of its hosts."""
    rates = [f"{rate}Mbit/s" for rate in (10, 100, 1000, 3000, 10_000, 100_000)]
    networks = [Wan(regions={"a": 4, "b": 4, "c": 4}, bandwidth=rate, latency="40ms").network(12) for rate in rates]
    found = [priced(network, "all_reduce", size) for network in networks]
    assert len({plan for plan, *_ in found}) == 1
    seconds = [taken for _, taken, *_ in found]
    assert seconds == sorted(seconds, reverse=True)


def test_settings_force_a_protocol_and_forbid_nvls() -> None:
    network = RailOptimised(bandwidth=48 * 8e9, latency=1e-6).network(16)
    assert priced(network, "all_reduce", GiB)[0].name == "nvls"
    assert priced(network, "all_reduce", GiB, "nccl(nvls=false)")[0].name != "nvls"
    free, simple = (priced(network, "all_gather", KiB, f"nccl(protocol={one})")[1] for one in ("any", "simple"))
    assert simple > 2 * free
    amd = priced(network, "all_gather", KiB, "nccl(cpu=amd)")[1]
    assert amd - free == pytest.approx(14 * 1.1e-6, rel=0.01)  # by hand: 14 hops within servers, 1.1 us more each


def test_an_all_reduce_by_switches_has_to_fill() -> None:
    """By hand: 16 blocks have 128 KiB for each of 8 heads, 16 MiB, which go up to the other server and down again."""
    network = RailOptimised(bandwidth=48 * 8e9, latency=1e-6).network(16)
    _, seconds, _ = priced(network, "all_reduce", GiB, "nccl(algorithm=nvls)")
    rate = 8 * 57.7e9 / (2 * 15 / 16)  # of the message; perChMaxNVLSTreeBws for eight heads
    assert seconds == pytest.approx((GiB + 2 * 16 * MiB) / rate + (25 + 2 * 20.9) * 1e-6, rel=1e-3)


def test_an_all_to_all_has_one_hop_and_a_part_for_each_rank() -> None:
    network = RailOptimised(bandwidth=48 * 8e9, latency=1e-6).network(16)
    plan, seconds, _ = priced(network, "all_to_all", 16 * MiB)
    assert plan.name == "direct"
    # half of it leaves the server, each GPU's by its own card
    assert seconds == pytest.approx(8 * MiB / 48e9 + (8.4 + 1.1 * 14 + 16 * 2.8) * 1e-6, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [Star(bandwidth=400e9, latency=0), TwoLevel(island_size=8, bandwidth=400e9, latency=0), TwoLevel(island_size=48)],
)
def test_some_partners_stand_for_all_in_an_all_to_all(topology: Star | TwoLevel) -> None:
    network = topology.network(96)
    _, seconds, _ = priced(network, "all_to_all", 64 * GiB)
    assert seconds == pytest.approx(priced(network, "all_to_all", 64 * GiB, "direct")[1], rel=0.01)


@pytest.mark.external
@pytest.mark.parametrize("op", ["all_reduce", "all_gather", "reduce_scatter"])
def test_one_server_of_h100_is_as_torchs_own_cost_model_has_it(op: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """``torch._inductor.comm_analysis``, by which its compiler orders collectives, is another port of NCCL's model.

    It knows no NVLS, and gives all cards of a server the rate of one, so that several servers do not compare.
    """
    comm_analysis = pytest.importorskip("torch._inductor.comm_analysis")  # here, as it brings torch's compiler
    monkeypatch.setattr(comm_analysis, "get_gpu_type", lambda: comm_analysis.NVIDIA_GPU_TYPE.HOPPER)
    kind = comm_analysis.NCCL_COLL[op.upper()]
    network = RailOptimised(bandwidth=4e11, latency=1e-6).network(8)
    for size in (2**power for power in range(16, 31)):
        plan, _, seconds = priced(network, op, size, "nccl(nvls=false)")
        theirs = comm_analysis.estimate_nccl_collective_runtime_impl(size, 8, kind) / 1e3
        assert seconds(plan) == pytest.approx(theirs, rel=0.1)


@pytest.mark.parametrize("op", ["all_gather", "reduce_scatter"])
def test_pat_sends_one_window_per_connection_and_round_trip(op: str) -> None:
    """A rank has two connections to each of two peers. A round trip takes 160 ms, and PAT reaches 75% of the rate."""
    ocean = Star(bandwidth="10Gbit/s", latency="40ms", window="1MiB").network(4)
    size = 4000 * MiB
    *_, seconds = priced(ocean, op, size)
    per_peer = size * 3 / 4 / 2
    assert seconds(NcclPat(gpu="h100")) == pytest.approx(per_peer / (2 * MiB) * 0.16 / 0.75, rel=0.01)


def time_without_transfer(plan: Plan, op: str, latencies: np.ndarray) -> float:
    stream = plan.stream(op, 64, len(latencies), 0)
    return stream.seconds(0.0, latencies[stream.edges.source, stream.edges.target])


SERVERS = tuple(rank // 2 for rank in range(128))
TREE = NcclTree(protocol=0, gpu="h100")


@pytest.mark.parametrize(
    ("plan", "op", "crossings"),
    [
        (TREE, "all_reduce", 2),
        (Nvls(servers=SERVERS, gpu="h100"), "all_reduce", 2),
        (NcclPat(gpu="h100"), "all_gather", 1),
        (NcclAllToAll(servers=(), cards=(), gpu="h100"), "all_to_all", 1),
    ],
)
def test_collectives_wait_for_a_distant_server(plan: Plan, op: str, crossings: int) -> None:
    is_distant = np.array(SERVERS) == 0
    latencies = np.where(is_distant[:, None] != is_distant, 0.05, 2e-6)
    assert time_without_transfer(plan, op, latencies) == pytest.approx(crossings * 0.05, rel=0.01)


def test_a_tree_pays_each_direction_of_an_asymmetric_link_once() -> None:
    latencies = np.array([[0.0, 0.01], [0.09, 0.0]])
    assert time_without_transfer(TREE, "all_reduce", latencies) == pytest.approx(0.1, rel=0.01)
