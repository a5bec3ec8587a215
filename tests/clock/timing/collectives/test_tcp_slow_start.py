"""TCP slow start and window limits: hand-computed and measured times, and agreement between evaluators."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

import simdist
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp, SleepOp, StepOps
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.wan import Wan
from simdist._src.clock.timing.collectives.tcp_slow_start import compute_delay, compute_message_delay
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.step_time import StepSimulator

KIB = 1024
#: (KiB, Mbit/s, seconds of delay) and the median of the measured milliseconds (analysis/fidelity/far_links)
MEASURED = {
    (16, 50, 0.010): 31.3, (64, 50, 0.010): 55.4, (128, 50, 0.010): 76.4, (256, 50, 0.010): 102.8,
    (16, 100, 0.010): 31.2, (64, 100, 0.010): 53.4, (128, 100, 0.010): 74.9, (256, 100, 0.010): 95.8,
}  # fmt: skip


def star(mbit: float, way: float, initial_window: int | None = 10) -> Star:
    return Star(
        bandwidth=mbit * 1e6, latency=way / 2, mtu=1500, frame_bytes=14, message_overhead=3e-4,
        initial_window=initial_window,
    )  # fmt: skip


@pytest.mark.external
@pytest.mark.parametrize(("case", "milliseconds"), MEASURED.items())
def test_messages_of_rested_connections_take_what_was_measured(
    case: tuple[int, int, float], milliseconds: float
) -> None:
    """Two to three times what they take on open ones, from the standard's constants alone."""
    kib, mbit, way = case
    network = star(mbit, way + 0.00025).network(2)
    links, latency = network.route(0, 1)[:2]
    warm = kib * KIB * 8 / network.capacities[links[0]] + latency
    assert warm + compute_message_delay(network, 0, 1, kib * KIB) == pytest.approx(milliseconds / 1000, rel=0.03)
    assert warm < 0.55 * milliseconds / 1000


@given(
    size=st.floats(1, 1e7), first=st.floats(1e3, 1e5), wire=st.floats(1e-4, 10), way=st.floats(0, 0.3),
    more=st.floats(1, 3),
)  # fmt: skip
def test_windows_keep_the_laws(size: float, first: float, wire: float, way: float, more: float) -> None:
    """A slower link or a longer way is never faster, a wider window or one that was used before never slower."""
    now = wire + compute_delay(size, 0, first, wire, way)
    assert now <= (wire * more + compute_delay(size, 0, first, wire * more, way)) * (1 + 1e-9)
    assert now <= (wire + compute_delay(size, 0, first, wire, way * more)) * (1 + 1e-9)
    assert now >= (wire + compute_delay(size, 0, first * more, wire, way)) * (1 - 1e-9)
    assert now >= (wire + compute_delay(size, size, first, wire, way)) * (1 - 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("plan", ["ring", "gloo", "direct", "double_binary_tree", "halving_doubling"])
@pytest.mark.parametrize("op", ["all_reduce", "all_gather", "all_to_all", "broadcast"])
def test_only_the_first_collective_of_a_kind_pays_and_all_clocks_agree(plan: str, op: str) -> None:
    asked = CollectiveOp(op, "shards", "optimizer", "w", "fp32", 512 * KIB)
    step: StepOps = ((asked,), (asked,))

    def seconds(initial_window: int | None, *, exact: bool = False) -> float:
        network = star(100, 0.010, initial_window).network(4)
        simulator = StepSimulator(network, (1, 4), collectives_named(plan), ComputeModel(1.0, (1.0,) * 4), exact=exact)
        once, twice = (simulator.simulate(waves).duration for waves in (step[:1], step))
        warm = StepSimulator(
            star(100, 0.010, None).network(4), (1, 4), collectives_named(plan), ComputeModel(1.0, (1.0,) * 4)
        )
        assert twice - once == pytest.approx(warm.simulate(step[:1]).duration, rel=1e-9)
        return once

    cold, warm = seconds(10), seconds(None)
    assert cold > warm + 0.010
    assert seconds(10, exact=True) == pytest.approx(cold, rel=1e-12)


@pytest.mark.parametrize("plan", ["ring", "gloo", "direct"])
def test_collectives_that_meet_wait_for_their_windows_alike(plan: str) -> None:
    """Shards and replicas at once, which has to be replayed: by classes of like workers, and one by one."""
    step: StepOps = (
        tuple(
            CollectiveOp(op, axis, "optimizer", "w", "fp32", size * KIB)
            for op, axis, size in (("all_gather", "shards", 512), ("all_reduce", "replicas", 256))
        ),
    ) * 2

    def seconds(initial_window: int | None, *, exact: bool) -> float:
        network = star(100, 0.010, initial_window).network(9)
        compute = ComputeModel(1.0, (1.0,) * 9)
        return StepSimulator(network, (3, 3), collectives_named(plan), compute, exact=exact).simulate(step).duration

    assert seconds(10, exact=False) == pytest.approx(seconds(10, exact=True), rel=1e-12)
    assert seconds(10, exact=False) > seconds(None, exact=False) + 0.010


def test_irregular_programs_go_by_the_clock() -> None:
    """Of three messages the second follows at once, the third after a second of rest."""
    network = star(100, 0.010).network(2)
    message = SendOp(1, 128 * KIB, "optimizer", "w", "fp32", "", True)
    timeline = EventClock(network, (1, 2), collectives_named("ring"), ComputeModel(1.0, (1.0, 1.0)))
    ends = [0.0]
    for wave in ((message,), (message,), (SleepOp(1.0),), (message,)):
        timeline.submit(0, wave)
        timeline.submit(1, (ReceiveOp(0, None),) if wave == (message,) else wave)
        timeline.advance()
        ends.append(timeline.now)
    first, second, rest, third = (after - before for before, after in pairwise(ends))
    assert rest == pytest.approx(1.0)
    assert first == pytest.approx(third)
    assert first - second == pytest.approx(compute_message_delay(network, 0, 1, 128 * KIB))


MIB = 1024 * KIB
#: 10 Gbit/s over an ocean: 80 ms each way
OCEAN = Star(bandwidth="10Gbit/s", latency="40ms")


def priced(network: Star, members: int, plan: str, op: str, payload: int, *, exact: bool = False) -> float:
    simulator = StepSimulator(
        network.network(members),
        (1, members),
        collectives_named(plan),
        ComputeModel(1.0, (1.0,) * members),
        exact=exact,
    )
    return simulator.simulate(((CollectiveOp(op, "shards", "optimizer", "w", "fp32", payload),),)).duration


@pytest.mark.parametrize(("window", "rate"), [(None, 3 * MIB / 0.16), ("12MiB", 12 * MIB / 0.16), ("1GiB", 10e9 / 8)])
@pytest.mark.parametrize("plan", ["direct", "ring", "mpi", "gloo"])
def test_a_long_way_carries_a_window_in_the_time_there_and_back(plan: str, window: str | None, rate: float) -> None:
    """One connection of an untuned host reaches 157 Mbit/s there, whatever the link has."""
    ocean = Star.model_validate({**OCEAN.model_dump(), "window": window})
    size = 2000 * MIB
    assert priced(ocean, 2, plan, "all_to_all", 2 * size) == pytest.approx(size / rate, rel=0.15)


def test_what_fits_into_a_window_does_not_wait() -> None:
    size = 3 * MIB // 2
    assert priced(OCEAN, 2, "direct", "all_gather", 2 * size) == pytest.approx(0.080 + size * 8 / 10e9)
    near = Star(bandwidth="400Gbit/s", latency="100us")  # RDMA
    assert priced(near, 2, "direct", "all_gather", 2 * 10**9) == pytest.approx(0.0002 + 0.02)


@pytest.mark.parametrize("algorithm", ["ring", "tree", "nvls"])
def test_twice_the_buffer_halves_every_nccl_all_reduce_on_a_long_link(algorithm):
    ocean = Sites(site_size=8, bandwidth="400Gbit/s", latency="80ms", window="1GiB")
    small, large = (
        priced(ocean, 16, f"nccl(algorithm={algorithm}, buffer={buffer})", "all_reduce", 100_000 * MIB)
        for buffer in ("1MiB", "2MiB")
    )
    assert small / large == pytest.approx(2, rel=0.01)


def test_nccl_has_two_connections_a_ring_and_four_mebibytes_on_each() -> None:
    size = 2000 * MIB
    for window, under_way in ((None, 2 * 3 * MIB), ("1GiB", 2 * 4 * MIB)):
        ocean = Star.model_validate({**OCEAN.model_dump(), "window": window})
        assert priced(ocean, 2, "nccl", "all_gather", 2 * size) == pytest.approx(size / under_way * 0.16, rel=0.01)


@pytest.mark.slow(quick=5)
@pytest.mark.parametrize("plan", ["ring", "gloo", "direct", "nccl", "double_binary_tree"])
@pytest.mark.parametrize("op", ["all_reduce", "all_to_all", "broadcast"])
def test_all_clocks_wait_for_full_windows_alike(plan: str, op: str) -> None:
    """Forty workers are more messages than are looked at one by one, and an outage makes a network that varies."""
    for members in (4, 40):
        seconds = priced(OCEAN, members, plan, op, 400 * MIB)
        assert seconds > 1.2 * priced(OCEAN.model_copy(update={"window": 2**40}), members, plan, op, 400 * MIB)
        if members == 4 or plan == "direct":
            assert priced(OCEAN, members, plan, op, 400 * MIB, exact=True) == pytest.approx(seconds, rel=1e-12)
            varying = Star.model_validate({**OCEAN.model_dump(), "outages": [{"start": 1e6, "duration": 1}]})
            assert priced(varying, members, plan, op, 400 * MIB) == pytest.approx(seconds, rel=1e-9)


def test_messages_of_irregular_programs_wait_for_full_windows() -> None:
    message = SendOp(1, 400 * MIB, "optimizer", "w", "fp32", "", True)
    timeline = EventClock(OCEAN.network(2), (1, 2), collectives_named("ring"), ComputeModel(1.0, (1.0, 1.0)))
    timeline.submit(0, (message,))
    timeline.submit(1, (ReceiveOp(0, None),))
    timeline.advance()
    assert timeline.now == pytest.approx(400 / 3 * 0.16)


def test_who_waits_for_a_link_waits_for_windows_meanwhile() -> None:
    """Eight pairs over one ocean: each could send for 12.7 s by its windows, and all together for 6.4 s by the link."""
    ocean = Wan(regions={"a": 8, "b": 8}, bandwidth="10Gbit/s", latency="40ms", local_bandwidth="3Tbit/s")
    step: StepOps = ((CollectiveOp("all_reduce", "replicas", "optimizer", "w", "fp32", 10**9),),)
    for exact in (False, True):
        simulator = StepSimulator(
            ocean.network(16), (2, 8), collectives_named("nccl"), ComputeModel(1.0, (1.0,) * 16), exact=exact
        )
        assert simulator.simulate(step).duration == pytest.approx(1e9 / (2 * 3 * MIB) * 0.08, rel=0.01)


def test_a_message_within_a_host_without_links_has_no_delay() -> None:
    network = Star(workers_per_host=2, initial_window=10).network(4)
    assert compute_message_delay(network, 0, 1, MIB) == 0
    assert compute_message_delay(network, 0, 2, MIB) > 0


@pytest.mark.slow
@pytest.mark.parametrize("collectives", ["ring", "nccl(buffer=256KiB)"])
def test_parallel_connections_multiply_every_limit_on_the_bytes_in_flight(collectives):
    def plan_seconds(**network):
        settings = {f"network.{key}": value for key, value in network.items()}
        settings |= {"workload.depth": 1, "workload.vocabulary": 512, "workload.context": 64, "overlap.policy": "none"}
        return simdist.plan("gpt2-124m", settings, sites=2, gpus_per_site=1, link="100Gbit/s,20ms").step_seconds

    narrow = {"window": "1MiB", "initial_window": 10, "collectives": collectives}
    wide = {"window": "4MiB", "initial_window": 40, "collectives": collectives.replace("256KiB", "1MiB")}
    assert plan_seconds(**narrow, parallel_connections=4) == pytest.approx(plan_seconds(**wide))
    assert plan_seconds(**narrow) > 1.5 * plan_seconds(**wide)
