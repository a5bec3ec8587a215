"""Metamorphic tests: how a recorded step's time responds to changes in the network, bytes or workers.

Steps and policies come from catalogs, so new entries are covered automatically. Properties that do not hold in general
appear next to a counterexample.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from simdist._src.clock.communication.algorithms import Collectives, collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp, SleepOp, StepOps
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.network import Network, Topology
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.builtin_topologies.full_mesh import FullMesh
from simdist._src.clock.network.builtin_topologies.ring import Ring
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph
from simdist._src.clock.timing.overlap import NoOverlap, Overlap
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming
from simdist.program import MeshShape
from tests.clock.timing.recorded_steps import CASES, POLICIES, SETUPS, recorded, suits

NETWORKS: dict[str, Topology] = {
    "star": Star(bandwidth=1e8, latency=1e-5),
    "star, half duplex": Star(bandwidth=1e8, duplex="half"),
    "ring": Ring(bandwidth=1e8, latency=1e-5),
    "two-level": TwoLevel(island_size=2, bandwidth=1e7, latency=1e-4, island_bandwidth=1e9),
}
COMPUTE = ComputeModel(1e9, (1.0,), memory_bytes_per_second=1e10)
each_case = pytest.mark.parametrize(("setup", "policy"), CASES)
each_network = pytest.mark.parametrize("topology", NETWORKS.values(), ids=NETWORKS)
#: each case on one of the networks in turn, shifted from setup to setup so that policies meet all of them
in_turn = pytest.mark.parametrize(
    ("setup", "policy", "name"),
    [
        (setup, policy, list(NETWORKS)[(list(SETUPS).index(setup) + list(POLICIES).index(policy)) % len(NETWORKS)])
        for setup, policy in CASES
    ],
)


def changed(topology: Topology, **changes: Any) -> Topology:
    return type(topology).model_validate({**topology.model_dump(), **changes})


def simulator(
    mesh: tuple[int, int],
    topology: Topology,
    policy: Overlap | None = None,
    plan: str | Collectives = "ring",
    compute: ComputeModel = COMPUTE,
) -> StepSimulator:
    workers = mesh[0] * mesh[1]
    slowness = compute.slowness * workers if compute.workers == 1 else compute.slowness
    chosen = collectives_named(plan) if isinstance(plan, str) else plan
    return StepSimulator(topology.network(workers), mesh, chosen, replace(compute, slowness=slowness), policy)


def duration(setup: str, policy: str, topology: Topology, step: StepOps | None = None, plan: str = "ring") -> float:
    price = simulator(SETUPS[setup].mesh, topology, POLICIES[policy], plan).simulate
    return price(recorded(setup) if step is None else step).duration


def scaled_payloads(step: StepOps, share: float) -> StepOps:
    return tuple(
        tuple(
            replace(op, payload_bytes=int(op.payload_bytes * share)) if isinstance(op, CollectiveOp) else op
            for op in ops
        )
        for ops in step
    )


# -- more bandwidth, fewer bytes --------------------------------------------------------------------------------------


@pytest.mark.slow(quick=8)
@in_turn
def test_more_bandwidth_is_never_slower(setup: str, policy: str, name: str) -> None:
    topology = NETWORKS[name]
    rates = [topology.bandwidth * factor for factor in (1, 1.7, 1000)]
    times = [duration(setup, policy, changed(topology, bandwidth=rate)) for rate in rates]
    assert all(faster <= slower * (1 + 1e-12) for slower, faster in itertools.pairwise(times))
    assert times[-1] < times[0]


@pytest.mark.slow(quick=10)
@in_turn
def test_fewer_bytes_are_never_slower(setup: str, policy: str, name: str) -> None:
    step = recorded(setup)
    times = [duration(setup, policy, NETWORKS[name], scaled_payloads(step, share)) for share in (1, 0.5, 0)]
    assert all(fewer <= more * (1 + 1e-12) for more, fewer in itertools.pairwise(times))
    assert times[-1] < times[0]


def test_fewer_bytes_may_be_slower_where_a_library_changes_its_plan() -> None:
    """A counterexample: NCCL's, MPI's thresholds are fixed numbers, and the plan below one need not suit a network.

    MPI reduces up to 2 KiB by recursive doubling, log2(n) rounds of all bytes, and more by halving-doubling.
    """
    slow = Star(bandwidth=1e4, latency=0)
    times = [
        simulator((8, 1), slow, plan="mpi")
        .simulate(((CollectiveOp("all_reduce", "replicas", "grad_reduce", "w", "fp32", size),),))
        .duration
        for size in (2048, 2056)
    ]
    assert times[0] > 1.5 * times[1]


def test_more_bandwidth_may_be_slower_where_traffic_meets() -> None:
    """A counterexample (in the manner of Graham 1969), two workers on a star whose links carry S bytes in S seconds.

    E (8 s) precedes 3 s of waiting and then D; beside them, 10 s of waiting precede C (3 s) and 100 s more. So D
    starts at 11, and takes half of the link from C, which ends at 11 + 2 (13 - 11) = 15. At 8/7 of the bandwidth E
    takes 7 s, D starts at 10 with C, and C ends at 10 + 2 * 2.625 = 15.25. Only C matters: 115 s become 115.25 s.
    """
    tasks = (
        GraphTask((gathered("E", 16_000),), ((0, 0),), "one", ()),
        GraphTask((SleepOp(3.0),), ((1, 0),), "waiting", (0,)),
        GraphTask((SleepOp(10.0),), ((2, 0),), "more waiting", ()),
        GraphTask((gathered("C", 6_000),), ((3, 0),), "other", (2,)),
        GraphTask((gathered("D", 16_000),), ((4, 0),), "one", (1,)),
        GraphTask((SleepOp(100.0),), ((5, 0),), "more waiting", (3,)),
    )
    step = tuple(task.ops for task in tasks)
    times = [
        simulator((1, 2), Star(bandwidth=rate, latency=0), Given(tasks=tasks), compute=ComputeModel(1.0, (1.0,)))
        .simulate(step)
        .duration
        for rate in (8e3, 8e3 * 8 / 7)
    ]
    assert times == pytest.approx([115, 115.25], rel=1e-12)


class Given(Overlap):
    """A graph written down by hand."""

    policy: str = "given"
    tasks: tuple[Any, ...]

    def problem(self, shards: int, timeless: bool) -> str | None:
        return None

    def graph(self, step: StepOps) -> StepGraph:
        return StepGraph(step, self.tasks)


def gathered(name: str, size: int) -> CollectiveOp:
    return CollectiveOp("all_gather", "workers", "optimizer", name, "fp32", size)


# -- who sits where ---------------------------------------------------------------------------------------------------


@pytest.mark.slow(quick=13)
@in_turn
def test_permuting_workers_on_a_symmetric_topology_changes_nothing(setup: str, policy: str, name: str) -> None:
    """A star and a full mesh are the same from every host, a ring when it is turned, islands when they are swapped.

    The ring only for neighbours: between opposite hosts there are two shortest paths, and a turn may change which one
    the tie falls to.
    """
    mesh = SETUPS[setup].mesh
    count = mesh[0] * mesh[1]
    mixed = [(3 * worker + 2) % count for worker in range(count)] if count % 3 else list(range(count))[::-1]
    turned = [(worker + 1) % count for worker in range(count)]
    swapped = [(worker + 2) % count for worker in range(count)]
    symmetries = {"star": mixed, "star, half duplex": mixed, "two-level": swapped, "ring": turned}
    # where the ring has no such symmetry, the full mesh has its turn
    topology = FullMesh(bandwidth=1e8) if name == "ring" and 1 not in mesh else NETWORKS[name]
    moved = changed(topology, placement=symmetries[name])
    assert duration(setup, policy, moved) == pytest.approx(duration(setup, policy, topology), rel=1e-11)


def test_permuting_slow_workers_along_with_everything_changes_nothing() -> None:
    """Which replica a slow worker is in does not matter."""
    step, slowness = recorded("hsdp 2x2 powersgd"), (3.0, 1.0, 1.0, 1.0)
    times = []
    for turn in range(4):
        compute = replace(COMPUTE, slowness=tuple(np.roll(slowness, turn).tolist()))
        timing = simulator((2, 2), NETWORKS["star"], NoOverlap(), compute=compute).simulate(step)
        times.append((timing.duration, timing.compute_seconds))
    assert times == pytest.approx(np.array([times[0]] * 4), rel=1e-11)


# -- time -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow(quick=11)
@each_case
def test_time_has_no_unit(setup: str, policy: str) -> None:
    """All rates divided and all latencies multiplied by a factor: everything takes that many times as long."""
    mesh, step, factor = SETUPS[setup].mesh, recorded(setup), 7.0
    topology = NETWORKS["two-level"]
    assert isinstance(topology, TwoLevel)
    slower = changed(
        topology,
        bandwidth=topology.bandwidth / factor,
        island_bandwidth=topology.island_bandwidth / factor,
        latency=topology.latency * factor,
        island_latency=topology.island_latency * factor,
    )
    compute = replace(COMPUTE, slowness=(factor,))
    one = simulator(mesh, topology, POLICIES[policy]).simulate(step)
    other = simulator(mesh, slower, POLICIES[policy], compute=compute).simulate(step)
    assert other.duration == pytest.approx(one.duration * factor, rel=1e-10)
    assert other.hidden_comm_seconds == pytest.approx(one.hidden_comm_seconds * factor, rel=1e-8, abs=1e-12 * factor)
    np.testing.assert_allclose(other.end, one.end * factor, rtol=1e-10)


# -- links ------------------------------------------------------------------------------------------------------------


def watched(price: StepSimulator, step: StepOps, workers: int) -> list[tuple[float, Floats]]:
    used: list[tuple[float, Floats]] = []
    price.replay_link_usage(step, lambda time, rates: used.append((time, rates)), (0.0,) * workers, 1, 0.0)
    return used


def carried(price: StepSimulator, network: Network, timing: StepTiming) -> Floats:
    """The bits that each link has to carry: every message of every task, on every link of its route."""
    bits = np.zeros(len(network.links))
    for task in timing.graph.tasks:
        op = task.collective
        if op is None or task.is_diagnostic:
            continue
        groups = price.planner.groups.by_axis[op.axis]
        for group, plan in zip(
            groups, price.planner.select_plans(op.axis, op.op, task.payload_bytes, op.root), strict=True
        ):
            for transfers, repeat in plan.rounds(op.op, task.payload_bytes, len(group), op.root):
                for source, target, size in transfers:
                    bits[list(network.route(group[source], group[target]).links)] += 8 * size * repeat
    return bits


@pytest.mark.slow(quick=12)
@in_turn
def test_links_carry_every_byte_once_and_never_more_than_they_can(setup: str, policy: str, name: str) -> None:
    mesh, step = SETUPS[setup].mesh, recorded(setup)
    workers = mesh[0] * mesh[1]
    network = NETWORKS[name].network(workers)
    price = simulator(mesh, NETWORKS[name], POLICIES[policy])
    used = watched(price, step, workers)
    integral = np.zeros(len(network.links))
    for (start, rates), (end, _) in itertools.pairwise(used):
        assert end >= start
        if end > start:
            assert (rates <= network.capacities * (1 + 1e-9)).all()
        integral += rates * (end - start)
    assert not used[-1][1].any()
    expected = carried(price, network, price.simulate(step))
    np.testing.assert_allclose(integral, expected, rtol=1e-9, atol=1e-3)
    if name == "star":  # every byte leaves a host and arrives at one
        booked = Ledger(MeshShape(*mesh), price.plans).step_bytes(step)
        assert integral.sum() == pytest.approx(2 * 8 * booked, rel=1e-9)


# -- superposition ----------------------------------------------------------------------------------------------------


@pytest.mark.slow(quick=5)
@pytest.mark.parametrize("setup", [name for name, setup in SETUPS.items() if setup.mesh == (1, 4)])
@pytest.mark.parametrize("topology", ["star", "star, half duplex", "islands"])
def test_a_replica_that_shares_no_link_changes_nothing(setup: str, topology: str) -> None:
    """The shards of two replicas train as if alone, but for what crosses between replicas: here nothing does."""
    network = TwoLevel(island_size=4, island_bandwidth=1e8) if topology == "islands" else NETWORKS[topology]
    step = tuple(
        tuple(op for op in ops if not isinstance(op, CollectiveOp) or op.axis == "shards") for ops in recorded(setup)
    )
    for policy in POLICIES.values():
        if suits(policy, (1, 4)):
            one, two = (simulator((replicas, 4), network, policy).simulate(step) for replicas in (1, 2))
            np.testing.assert_allclose(two.end, np.hstack([one.end, one.end]), rtol=1e-12)


def test_replicas_that_share_an_uplink_do_slow_each_other() -> None:
    """So that the law above can fail."""
    spread = TwoLevel(island_size=4, bandwidth=1e7, island_bandwidth=1e8, placement="spread")
    step = ((CollectiveOp("all_gather", "shards", "param_gather", "w", "fp32", 10**5),),)
    one, two = (simulator((replicas, 4), spread).simulate(step).duration for replicas in (1, 2))
    assert two > 1.5 * one


# -- plans ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow(quick=3)
@pytest.mark.cover(18)
@pytest.mark.parametrize("setup", [name for name, setup in SETUPS.items() if 1 in setup.mesh])
@each_network
def test_auto_is_never_slower_than_a_plan_it_chooses_from(setup: str, topology: Topology) -> None:
    """The cost model prices one collective of one group at a time."""
    auto = duration(setup, "none", topology, plan="auto")
    for plan in ("ring", "two_level", "halving_doubling", "recursive_doubling", "double_binary_tree", "direct"):
        assert auto <= duration(setup, "none", topology, plan=plan) * (1 + 1e-12), plan
