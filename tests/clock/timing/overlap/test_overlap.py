"""Overlap policies: invariants, bounds on the speedup, and hand-computed timelines."""

from __future__ import annotations

import itertools
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.clock.communication.algorithms import Collectives, Mpi, Ring
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.clock.timing.overlap import DDP, FSDP, NoOverlap, Overlap
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming
from simdist.network import Star, Topology, TwoLevel
from simdist.program import MeshShape
from tests.clock.timing.compute_models import model_with_speeds
from tests.clock.timing.graph_invariants import bare, check_every_op_runs_once, check_order
from tests.clock.timing.recorded_steps import CASES, POLICIES, SETUPS, backward_only, recorded, suits, training_steps

MESHES = [(4, 1), (1, 4), (2, 2), (2, 4)]
FLOPS_PER_SECOND = 1e9
each_case = pytest.mark.parametrize(("setup", "policy"), CASES)
each_policy = pytest.mark.parametrize("policy", POLICIES.values(), ids=POLICIES)


def simulator(
    policy: Overlap,
    mesh: tuple[int, int],
    topology: Topology | None = None,
    plan: Collectives | None = None,
    flops_per_second: float = FLOPS_PER_SECOND,
) -> StepSimulator:
    """Workers that are all alike, by default on a star whose speed makes neither traffic nor computing negligible."""
    workers = mesh[0] * mesh[1]
    network = (topology or Star(bandwidth=1e8, latency=1e-5)).network(workers)
    return StepSimulator(network, mesh, plan or Ring(), model_with_speeds([flops_per_second] * workers), policy)


# -- what a policy keeps ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@each_case
def test_recorded_steps_run_whole_and_in_order(setup: str, policy: str) -> None:
    step = recorded(setup)
    graph = POLICIES[policy].graph(step)
    check_every_op_runs_once(step, graph)
    check_order(step, graph)


@pytest.mark.slow
@each_policy
@settings(max_examples=15)
@given(step=training_steps())
def test_random_steps_run_whole_and_in_order(policy: Overlap, step: StepOps) -> None:
    graph = policy.graph(step)
    check_every_op_runs_once(step, graph)
    check_order(step, graph)


ANY_OP = st.one_of(
    st.builds(ComputeOp, st.just(1e6), purpose=st.sampled_from(["forward", "backward", "grad_reduce", "optimizer"])),
    st.builds(
        CollectiveOp,
        st.sampled_from(["all_gather", "all_reduce"]),
        st.sampled_from(["shards", "replicas"]),
        st.sampled_from(["param_gather", "grad_reduce", "optimizer", "diagnostic"]),
        st.just("w"),
        st.just("fp32"),
        st.just(1000),
    ),
)


@pytest.mark.slow(quick=2)
@each_policy
@settings(max_examples=30)
@given(step=st.lists(st.lists(ANY_OP, max_size=3).map(tuple), max_size=12).map(tuple), end=st.integers(0, 12))
def test_steps_of_any_form_run_whole(policy: Overlap, step: StepOps, end: int) -> None:
    """Whatever a schedule says, in whatever order; and cut off anywhere, as paced runs hand in their steps."""
    check_every_op_runs_once(step, policy.graph(step))
    check_every_op_runs_once(step[:end], policy.graph(step[:end]))


@pytest.mark.slow
@each_case
def test_bytes_do_not_depend_on_the_policy(setup: str, policy: str) -> None:
    assert booked(setup, POLICIES[policy]) == booked(setup, NoOverlap())


@cache
def booked(setup: str, policy: Overlap) -> tuple[str, int]:
    step, mesh = recorded(setup), SETUPS[setup].mesh
    ledger = Ledger(MeshShape(*mesh), simulator(policy, mesh).plans)
    ledger.add_step(1, step, itertools.repeat((0.0, 0.0), sum(isinstance(op, CollectiveOp) for w in step for op in w)))
    return ledger.sha256(), ledger.total_bytes


def test_a_profile_sees_the_bucket_and_so_may_choose_another_plan() -> None:
    """The exception to the law above: MPI reduces up to 2 KiB in another way, and a bucket is one message."""
    step = backward_only([1024] * 4)
    names = {
        one.policy: {plan.name for plans in simulator(one, (4, 1), plan=Mpi()).plans(step) for plan in plans}
        for one in (NoOverlap(), DDP())
    }
    assert names == {"none": {"recursive_doubling"}, "ddp": {"halving_doubling"}}


# -- what a policy may gain -------------------------------------------------------------------------------------------

NETWORKS = {
    "star": Star(bandwidth=1e8, latency=1e-5),
    "star, slow": Star(bandwidth=1e6, latency=0),
    "star, far": Star(bandwidth=1e10, latency=1e-2),
    "star, half duplex": Star(bandwidth=1e8, duplex="half"),
    "two-level": TwoLevel(island_size=2, bandwidth=1e7, latency=1e-4, island_bandwidth=1e9),
}


def in_turn(setup: str, policy: str) -> list[str]:
    """Return two of the networks, others for each case: steps, policies and networks meet, but not all three."""
    names, first = [*NETWORKS], [*SETUPS].index(setup) + [*POLICIES].index(policy)
    return [names[(first + more) % len(names)] for more in (0, 2)]


@pytest.mark.slow
@pytest.mark.cover(38)
@each_case
def test_overlap_never_slows_recorded_steps_down(setup: str, policy: str) -> None:
    """With equal workers something is always under way, and all at once is no slower than one after the other.

    Proof where collectives do not meet on a link: a step takes at most the sum of its tasks' times, which is what it
    takes without overlap if no wave has two kinds of items: the graph always has something to go on with. Where they
    meet, that is what is observed, here and on random steps; a proof is known for collectives of one flow at a time (of
    the k flows on the link that fills first, each has at least 1 / k of what it has alone). A step for which the law is
    false: the next test.
    """
    step, mesh = recorded(setup), SETUPS[setup].mesh
    for name in in_turn(setup, policy):
        one, other = (simulator(each, mesh, NETWORKS[name]) for each in (POLICIES[policy], NoOverlap()))
        assert one.simulate(step).duration <= other.simulate(step).duration * (1 + 1e-12), name


@pytest.mark.slow
@pytest.mark.cover(4)
@each_policy
@settings(max_examples=12)
@given(step=training_steps(), mesh=st.sampled_from(MESHES), name=st.sampled_from(list(NETWORKS)))
def test_overlap_never_slows_random_steps_down(
    policy: Overlap, step: StepOps, mesh: tuple[int, int], name: str
) -> None:
    """Of units that travel whole: cut into more messages than there are units, gradients pay more latency."""
    if suits(policy, mesh):
        whole = tuple(
            tuple(replace(op, gradients=()) if isinstance(op, CollectiveOp) else op for op in wave) for wave in step
        )
        overlapped, plain = (
            simulator(one, mesh, NETWORKS[name]).simulate(whole).duration for one in (policy, NoOverlap())
        )
        assert overlapped <= plain * (1 + 1e-12)


def test_small_buckets_may_be_slower_than_no_overlap() -> None:
    """A counterexample: two gradients of one unit, one of them complete early, on links that are all latency."""
    gradients = (GradientReadiness(1, 0.5), GradientReadiness(1))
    reduction = CollectiveOp(
        "all_reduce", "replicas", "grad_reduce", "w", "fp32", 8, gradients=gradients, number_bytes=4
    )
    step = ((ComputeOp(0.0, purpose="backward", tensor="w"),), (reduction,))
    policies = (NoOverlap(), DDP(first_bucket=8), DDP(first_bucket=4))
    times = [simulator(one, (2, 1), Star(bandwidth=1e30, latency=1e-2)).simulate(step).duration for one in policies]
    assert times == pytest.approx([4e-2, 4e-2, 8e-2], rel=1e-12)


def test_kinds_of_one_wave_that_share_a_communicator_may_be_slower() -> None:
    """A counterexample: awaited together they pay their latency together; on one communicator, one after the other."""
    backward = ComputeOp(0.0, purpose="backward", tensor="w")
    both = tuple(CollectiveOp(op, "shards", "grad_reduce", "w", "fp32", 0) for op in ("reduce_scatter", "all_gather"))
    far = Star(latency=1e-2)
    times = [simulator(one, (1, 2), far).simulate(((backward,), both)).duration for one in (NoOverlap(), FSDP())]
    assert times == pytest.approx([2e-2, 4e-2], rel=1e-12)


def all_that_computes(step: StepOps) -> list[ComputeOp]:
    """What a step computes, with what is encoded and decoded."""
    ops = [op for wave in step for op in wave]
    coding = [work for op in ops if isinstance(op, CollectiveOp) for work in (op.encode, op.decode)]
    return [op for op in (*ops, *coding) if isinstance(op, ComputeOp)]


def alone(graph: StepGraph, mesh: tuple[int, int]) -> dict[str, float]:
    """How long each stream would be busy if nothing else were under way, on a star whose groups share no link."""
    price = simulator(NoOverlap(), mesh).simulate
    busy: dict[str, float] = {}
    for task in graph.tasks:
        busy[task.stream] = busy.get(task.stream, 0.0) + price((tuple(map(bare, task.ops)),)).duration
    return busy


@pytest.mark.slow
@pytest.mark.cover(34)
@each_case
def test_no_stream_is_faster_than_its_work(setup: str, policy: str) -> None:
    step, mesh = recorded(setup), SETUPS[setup].mesh
    price = simulator(POLICIES[policy], mesh)
    timing = price.simulate(step)
    for stream, seconds in alone(timing.graph, mesh).items():
        assert timing.duration >= seconds * (1 - 1e-12), stream


@pytest.mark.slow
@each_case
def test_infinite_bandwidth_without_latency_leaves_computing(setup: str, policy: str) -> None:
    """What is computed for compression may run beside the backward passes; all else takes its own time."""
    step, mesh = recorded(setup), SETUPS[setup].mesh
    timing = simulator(POLICIES[policy], mesh, Star(bandwidth=1e30, latency=0)).simulate(step)
    own = {True: 0.0, False: 0.0}
    for op in all_that_computes(step):
        own[op.purpose in ("grad_reduce", "encode", "decode")] += op.flops / FLOPS_PER_SECOND
    assert timing.compute_seconds == pytest.approx(timing.duration, rel=1e-12)
    assert own[False] * (1 - 1e-12) <= timing.duration <= (own[False] + own[True]) * (1 + 1e-12)
    if policy == "none":
        assert timing.duration == pytest.approx(own[False] + own[True], rel=1e-12)


@pytest.mark.slow
@each_case
def test_computing_at_no_time_leaves_communication(setup: str, policy: str) -> None:
    step, mesh = recorded(setup), SETUPS[setup].mesh
    silent = tuple(
        tuple(replace(op, flops=0.0) if isinstance(op, ComputeOp) else bare(op) for op in wave) for wave in step
    )
    timing = simulator(POLICIES[policy], mesh).simulate(silent)
    assert timing.compute_seconds == timing.hidden_comm_seconds == 0
    assert timing.duration == pytest.approx(lengths(timing, computing=False)[0], rel=1e-12)
    assert timing.duration == pytest.approx(
        simulator(POLICIES[policy], mesh, flops_per_second=1e30).simulate(step).duration
    )


# -- compute, exposed and hidden --------------------------------------------------------------------------------------


def lengths(timing: StepTiming, computing: bool, also: bool | None = None) -> list[float]:
    """Per worker the seconds in which it computes or (``computing`` False) communicates; ``also``: either of both."""
    return [
        length(
            [
                (begin, end)
                for task, begin, end in zip(
                    timing.graph.tasks, timing.begin[:, worker], timing.end[:, worker], strict=True
                )
                if task.computes in (computing, also) and not task.is_diagnostic
            ]
        )
        for worker in range(timing.begin.shape[1])
    ]


def length(intervals: list[tuple[float, float]]) -> float:
    """The length of a union of intervals, instant by instant."""
    instants = sorted({time for interval in intervals for time in interval})
    return sum(
        after - before
        for before, after in itertools.pairwise(instants)
        if any(begin <= before and after <= end for begin, end in intervals)
    )


def check_bookkeeping(timing: StepTiming) -> float:
    """What is computed and what is hidden, by inclusion and exclusion; return the sum of computed and exposed."""
    near = 1e-9 * timing.duration + 1e-18
    computing, talking = (float(np.mean(lengths(timing, kind))) for kind in (True, False))
    either = float(np.mean(lengths(timing, True, False)))
    assert timing.compute_seconds == pytest.approx(computing, abs=near)
    assert timing.hidden_comm_seconds == pytest.approx(computing + talking - either, abs=near)
    assert timing.hidden_comm_seconds <= min(computing, talking) + near
    return timing.compute_seconds + talking - timing.hidden_comm_seconds


@pytest.mark.slow
@each_case
def test_recorded_steps_split_into_computing_and_exposed_communication(setup: str, policy: str) -> None:
    """Workers are equal, so none of them idles: what is not computing is exposed communication,."""
    timing = simulator(POLICIES[policy], SETUPS[setup].mesh).simulate(recorded(setup))
    assert check_bookkeeping(timing) == pytest.approx(timing.duration, rel=1e-9)


@pytest.mark.slow
@each_policy
@settings(max_examples=12)
@given(step=training_steps(), mesh=st.sampled_from(MESHES))
def test_random_steps_split_into_computing_and_exposed_communication(
    policy: Overlap, step: StepOps, mesh: tuple[int, int]
) -> None:
    """Payloads here do not divide evenly, so that groups may finish apart and then wait for each other."""
    if suits(policy, mesh):
        timing = simulator(policy, mesh).simulate(step)
        assert check_bookkeeping(timing) <= timing.duration * (1 + 1e-9)


def test_nothing_is_hidden_without_overlap() -> None:
    for setup, case in SETUPS.items():
        timing = simulator(NoOverlap(), case.mesh).simulate(recorded(setup))
        assert timing.hidden_comm_seconds <= 1e-12 * timing.duration, setup


def test_overlap_hides_something() -> None:
    """So that the laws above do not hold for want of overlap."""
    for setup, policy in (("ddp 4x1 adamw", "ddp, small buckets"), ("fsdp 1x4 adamw", "fsdp")):
        timing = simulator(POLICIES[policy], SETUPS[setup].mesh).simulate(recorded(setup))
        assert timing.hidden_comm_seconds > 0.1 * timing.compute_seconds
