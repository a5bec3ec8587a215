"""Compute slowdown from concurrent collectives: hand-computed cases and invariants."""

from __future__ import annotations

import itertools
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import Nccl, Ring
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.overlap import DDP, FSDP, NoOverlap, Overlap
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming
from simdist.network import RailOptimised, Star, Topology
from tests.clock.timing.graph.test_evaluators_agree import assert_same_times
from tests.clock.timing.overlap.test_overlap import FLOPS_PER_SECOND, MESHES, NETWORKS, each_case, in_turn
from tests.clock.timing.overlap.test_overlap_examples import SECOND, fsdp_step, spans
from tests.clock.timing.recorded_steps import CASES, POLICIES, SETUPS, backward_only, recorded, suits, training_steps

SHARES = (0.0, 0.4, 1.0)


def priced(
    step: StepOps,
    policy: Overlap,
    mesh: tuple[int, int],
    share: float,
    topology: Topology | None = None,
    *,
    links: float | None = None,
    speeds: float = FLOPS_PER_SECOND,
    slow: float = 1.0,
    exact: bool = False,
) -> StepTiming:
    """Price a step on workers whose passes lose a share of the time of collectives beside them."""
    workers = mesh[0] * mesh[1]
    compute = ComputeModel(speeds, (1.0,) * (workers - 1) + (slow,), contention=share, links=links)
    network = (topology or Star(bandwidth=1e8, latency=1e-5)).network(workers)
    return StepSimulator(network, mesh, Ring(), compute, policy, exact=exact).simulate(step)


def by_hand(step: StepOps, policy: Overlap, mesh: tuple[int, int], share: float, links: float | None) -> StepTiming:
    """Workers of 1 FLOP/s on links of 1000 byte/s without latency."""
    return priced(step, policy, mesh, share, Star(bandwidth=8.0 * SECOND, latency=0), links=links, speeds=1.0)


# -- by hand ----------------------------------------------------------------------------------------------------------


def test_fsdp_contention_matches_the_worked_example() -> None:
    """The example of docs/time.md with a share of 0.5: six of eight collectives hide, and each costs half a second."""
    timing = by_hand(fsdp_step(1, 2), FSDP(), (1, 2), 0.5, None)
    assert timing.duration == pytest.approx(14 + 6 * 0.5, rel=1e-12)
    assert timing.compute_seconds == pytest.approx(12, rel=1e-12), "what is lost is communication that shows"
    assert timing.hidden_comm_seconds == pytest.approx(6 * 0.5, rel=1e-12)


def test_ddp_contention_matches_the_worked_example() -> None:
    """Three passes of 4 s, each reduced for 2 s under the next: 1.5 s of these 2 are lost, twice."""
    step = backward_only([2 * SECOND] * 3, 4.0)
    timing = by_hand(step, DDP(bucket=1, first_bucket=1), (2, 1), 0.75, None)
    assert spans(timing) == {
        "backward 0": (0, 4),
        "all_reduce 0": (4, 6),
        "backward 1": (5.5, 9.5),
        "all_reduce 1": (9.5, 11.5),
        "backward 2": (11, 15),
        "all_reduce 2": (15, 17),
    }


def test_each_group_encodes_and_sends_its_own_payload() -> None:
    """After a pass of 4 s, one group of replicas encodes for 1 s and sends for 2, and the other for 3 and 6."""
    small = CollectiveOp("all_reduce", "replicas", "grad_reduce", "0", "int8", 2 * SECOND)
    small = replace(small, encode=ComputeOp(1, 0, "encode", "0"))
    large = replace(small, payload_bytes=6 * SECOND, encode=ComputeOp(3, 0, "encode", "0"))
    step = ((ComputeOp(4, 0, "backward", "0"),), (replace(large, by_group=(small, large)),))
    assert by_hand(step, NoOverlap(), (2, 2), 0.0, None).end[-1].tolist() == pytest.approx([7, 13, 7, 13])


@pytest.mark.parametrize(("links", "lost"), [(SECOND / 2, 0.5), (SECOND, 0.5), (2 * SECOND, 0.25), (10 * SECOND, 0.05)])
def test_contention_decreases_on_slower_networks(links: float, lost: float) -> None:
    """Through each of two members go 1000 byte/s: all that its links carry, or a half or a tenth of it."""
    timing = by_hand(fsdp_step(1, 2), FSDP(), (1, 2), 0.5, links)
    assert timing.duration == pytest.approx(14 + 6 * lost, rel=1e-9)


def time_lost(topology: Topology, workers: int, pass_seconds: float, share: float = 0.5) -> tuple[float, float]:
    """Return the seconds that the first all-reduce of a few bytes takes from 100 multiprocessors, and its duration."""
    compute = ComputeModel(1.0, (1.0,) * workers, contention=share, links=1e15, multiprocessors=100)
    simulator = StepSimulator(topology.network(workers), (workers, 1), Nccl(), compute, DDP(first_bucket=1))
    times = spans(simulator.simulate(backward_only([16, 16], pass_seconds)))
    begin, end = times["all_reduce 0"].expected
    return times["backward 1"].expected[0] - begin, end - begin


@pytest.mark.parametrize("rate", [25e9, 200e9, 400e9])
@pytest.mark.parametrize(
    ("servers", "workers", "channels"),
    [({}, 8, 24), ({}, 16, 16), ({"cards": 2}, 16, 4), ({"server_size": 1}, 4, 2)],
)
def test_a_waiting_collective_holds_a_multiprocessor_for_each_channel(servers, workers, channels, rate) -> None:
    lost, seconds = time_lost(RailOptimised(bandwidth=rate, latency=1e-3, **servers), workers, 1.0)
    assert lost == pytest.approx(seconds * channels / 100, rel=1e-6)


def test_waiting_costs_at_most_the_coefficient_and_only_while_there_is_compute() -> None:
    far = Star(bandwidth=8e9, latency=0.5)
    lost, seconds = time_lost(far, 2, 10.0, share=0.01)
    assert lost == pytest.approx(0.01 * seconds)
    assert time_lost(far, 2, 0.1)[0] == pytest.approx(2 / 100 * 0.1)


@pytest.mark.slow
def test_contention_has_no_effect_without_overlap() -> None:
    for setup, case in SETUPS.items():
        one, none = (priced(recorded(setup), NoOverlap(), case.mesh, share) for share in (1.0, 0.0))
        assert one.duration == none.duration, setup
        assert np.array_equal(one.end, none.end)


# -- laws -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.cover("values")
@each_case
def test_more_contention_is_never_faster_and_never_slower_than_no_overlap(setup: str, policy: str) -> None:
    """No collective takes more of its workers than it lasts, and the graph always has something to go on with.

    Where communicators meet on a link, a pass that is later may save a collective from sharing: at most 2e-7 here.
    """
    step, mesh = recorded(setup), SETUPS[setup].mesh
    near = 1e-12 if 1 in mesh else 1e-6
    for name in in_turn(setup, policy):
        times = [priced(step, POLICIES[policy], mesh, share, NETWORKS[name]).duration for share in SHARES]
        for less, more in itertools.pairwise(times):
            assert less <= more * (1 + near), name
        assert times[-1] <= priced(step, NoOverlap(), mesh, 0.0, NETWORKS[name]).duration * (1 + 1e-12), name


@pytest.mark.slow
@pytest.mark.cover(25)
@each_case
def test_more_bandwidth_is_never_slower(setup: str, policy: str) -> None:
    step, mesh = recorded(setup), SETUPS[setup].mesh
    times = [
        priced(step, POLICIES[policy], mesh, 0.6, Star(bandwidth=10.0**rate, latency=1e-5), links=1e8).duration
        for rate in (6, 7.5, 8, 12)
    ]
    for slower, faster in itertools.pairwise(times):
        assert faster <= slower * (1 + 1e-12)


@pytest.mark.slow
@each_case
def test_contention_keeps_compute_time_and_hides_no_more_communication(setup: str, policy: str) -> None:
    step, mesh = recorded(setup), SETUPS[setup].mesh
    free, lost = (priced(step, POLICIES[policy], mesh, share) for share in (0.0, 0.6))
    assert lost.compute_seconds == pytest.approx(free.compute_seconds, rel=1e-9)
    assert lost.hidden_comm_seconds <= free.hidden_comm_seconds * (1 + 1e-9)


@pytest.mark.slow
@settings(max_examples=40)
@given(
    step=training_steps(),
    mesh=st.sampled_from(MESHES),
    policy=st.sampled_from(list(POLICIES.values())),
    name=st.sampled_from(list(NETWORKS)),
    share=st.sampled_from(SHARES[1:]),
    slow=st.sampled_from([1.0, 2.5]),
)
def test_closed_form_matches_the_replay(
    step: StepOps, mesh: tuple[int, int], policy: Overlap, name: str, share: float, slow: float
) -> None:
    if suits(policy, mesh):
        fast, exact = (
            priced(step, policy, mesh, share, NETWORKS[name], slow=slow, exact=exact) for exact in (False, True)
        )
        assert_same_times(fast, exact, 0.0)


@pytest.mark.slow
def test_contention_slows_down_some_cases() -> None:
    """So that the laws above do not hold for want of contention."""
    slower = 0
    for setup, policy in CASES:
        none, one = (priced(recorded(setup), POLICIES[policy], SETUPS[setup].mesh, share) for share in (0.0, 1.0))
        slower += one.duration > none.duration * 1.01
    assert slower >= 10
