"""gloo collectives at high latency: hand-computed and measured times, and closed-form evaluation versus replay."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.timing.collectives.durations import CollectiveTimer
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.step_time import StepSimulator

#: one byte takes a microsecond; a way of two links
RATE, WAY = 8e6, 0.010
#: Without a barrier, the late rank of a pair would stay late.
ALIGNED = "gloo(barrier=true)"
GLOO_OPS = ("all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast")


def seconds(op: str, members: int, payload: int, way: float = WAY, plan: str = "gloo") -> float:
    network = Star(bandwidth=RATE, latency=way / 2).network(members)
    times = CollectiveTimer(network, AlgorithmSelector(network, (1, members), collectives_named(plan)))
    found = times.compute_durations("shards", op, payload, 0, np.zeros(1), 0.0)
    assert found is not None
    return float(found.seconds[0])


@pytest.mark.parametrize("members", [2, 3, 5])
@pytest.mark.parametrize(("op", "passes"), [("all_gather", 1), ("all_reduce", 2), ("reduce_scatter", 2)])
def test_short_segments_of_a_ring_wait_for_two_delays_each(op: str, passes: int, members: int) -> None:
    """Each segment takes 1 ms; a pass is n - 1 times a word and a segment, and then the last segment."""
    by_hand = passes * ((members - 1) * (2 * WAY + 0.001) + 0.001)
    assert seconds(op, members, members * 2000, plan=ALIGNED) == pytest.approx(by_hand, rel=1e-12)


@pytest.mark.parametrize("members", [2, 5])
def test_long_segments_hide_the_delay(members: int) -> None:
    """Chunks of 1 s: the word and the last way are left."""
    by_hand = (members - 1) + 2 * WAY
    assert seconds("all_gather", members, members * 10**6, plan=ALIGNED) == pytest.approx(by_hand, rel=1e-12)


@pytest.mark.external
def test_words_that_cross_make_an_all_to_all_faster() -> None:
    """Measured, 1 MiB between two hosts, one 3 ms late, at 50 Mbit/s: 175 ms without delay, 108 with 10 ms."""
    payload = 2 * 10**6
    assert seconds("all_to_all", 2, payload, way=0.0) == pytest.approx(2.0, rel=1e-12)
    assert seconds("all_to_all", 2, payload) == pytest.approx(1 + 2 * WAY, rel=1e-12)
    for plan in ("gloo(apart=0)", "gloo(apart=1h)"):
        times = [seconds("all_to_all", 4, payload, way, plan) for way in (0.0, 0.002, 0.004, 0.1)]
        assert times == sorted(times), "whichever it is, more delay is never faster"


@pytest.mark.slow
@settings(max_examples=60)
@given(
    op=st.sampled_from(GLOO_OPS),
    members=st.integers(2, 6),
    payload=st.integers(1, 40_000),
    way=st.sampled_from([0.0, 1e-4, 2e-3, 3e-2]),
    apart=st.sampled_from(["0", "1h"]),
)
def test_closed_evaluation_replay_and_timeline_agree(
    op: str, members: int, payload: int, way: float, apart: str
) -> None:
    network = Star(bandwidth=RATE, latency=way / 2, message_overhead=1e-4).network(members)
    plan, compute = collectives_named(f"gloo(apart={apart})"), ComputeModel(1.0, (1.0,) * members)
    asked = CollectiveOp(op, "shards", "optimizer", "w", "fp32", payload)
    wave = (asked,)
    closed, replayed = (
        StepSimulator(network, (1, members), plan, compute, exact=exact).simulate((wave, wave)).duration
        for exact in (False, True)
    )
    assert replayed == pytest.approx(closed, rel=1e-12)
    timeline = EventClock(network, (1, members), plan, compute)
    for _ in range(2):
        for worker in range(members):
            timeline.submit(worker, wave)
        woken = timeline.advance()
        assert len(woken) == members
    assert woken[0].time == pytest.approx(closed, rel=1e-12)


@pytest.mark.slow
@given(
    op=st.sampled_from(GLOO_OPS), members=st.integers(2, 6), payload=st.integers(1, 40_000),
    ways=st.tuples(st.floats(0, 0.05), st.floats(0, 0.05)).map(sorted), apart=st.sampled_from(["0", "1h"]),
)  # fmt: skip
def test_more_delay_is_never_faster_with_one_plan(
    op: str, members: int, payload: int, ways: list[float], apart: str
) -> None:
    less, more = (seconds(op, members, payload, way, f"gloo(apart={apart})") for way in ways)
    assert less <= more * (1 + 1e-12)
