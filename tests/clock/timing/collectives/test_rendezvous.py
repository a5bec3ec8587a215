"""gloo messages wait for their receivers. Times quoted in comments were measured in ``analysis/fidelity``."""

from __future__ import annotations

import pytest

from simdist._src.base.errors import DeadlockError
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import ComputeOp, ReceiveOp, SendOp, SleepOp, WaveOps
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock


def send(to: int, tag: str = "", *, wait: bool = False) -> SendOp:
    """A message that takes a second on the wire."""
    return SendOp(to, 10**6, "optimizer", "w", "fp32", tag, wait)


def times(*programs: list[WaveOps], way: float = 0.0, plan: str = "gloo") -> list[float]:
    """When each worker has run its waves, on links of 8 Mbit/s."""
    count = len(programs)
    network = Star(bandwidth=8e6, latency=way / 2).network(count)
    timeline = EventClock(network, (1, count), collectives_named(plan), ComputeModel(1.0, (1.0,) * count))
    left = [iter(program) for program in programs]
    awake = set(range(count))
    while awake:
        for worker in sorted(awake):
            wave = next(left[worker], None)
            if wave is not None:
                timeline.submit(worker, wave)
        awake = {woken.worker for woken in timeline.advance()}
    return [timeline.clock(worker) for worker in range(count)]


@pytest.mark.external
@pytest.mark.parametrize("plan", ["gloo", "ring"])
@pytest.mark.parametrize("late", [0.0, 5.0])
def test_a_message_takes_a_delay_more_if_its_receiver_is_not_early(plan: str, late: float) -> None:
    """Measured, 1 MiB at 50 Mbit/s over 10 ms: 186 ms if it was early, 196 if not."""
    sender, receiver = times([(SleepOp(late),), (send(1, wait=True),)], [(ReceiveOp(0, None),)], way=0.5, plan=plan)
    there_and_back = plan == "gloo" and not late
    assert sender == receiver == pytest.approx(late + 1 + (1.0 if there_and_back else 0.5))


@pytest.mark.external
@pytest.mark.parametrize(
    ("plan", "way", "expected"),
    [("ring", 0.0, 1), ("gloo", 0.0, 2), ("gloo", 0.25, 1.5), ("gloo(apart=1s)", 0.25, 2.5), ("gloo(apart=0)", 0.0, 1)],
)
def test_an_exchange_by_sending_first_goes_one_way_after_the_other(plan: str, way: float, expected: float) -> None:
    """Measured, 1 MiB each way at 50 Mbit/s: 350 ms without delay, 196 over 10 ms, where words cross."""
    swap = [(send(1), ReceiveOp(1, None))], [(send(0), ReceiveOp(0, None))]
    assert max(times(*swap, way=way, plan=plan)) == pytest.approx(expected)
    one_by_one = [(send(1),), (ReceiveOp(1, None),)], [(send(0),), (ReceiveOp(0, None),)]
    assert expected - 1e-9 <= max(times(*one_by_one, way=way, plan=plan)) <= expected + way, "a word more at most"


def test_words_are_for_their_tags() -> None:
    """What is asked for first comes first, whatever was sent first."""
    first, second = times(
        [(send(1, "a"), send(1, "b")), (SleepOp(9.0),)],
        [(ReceiveOp(0, "b"),), (ComputeOp(1.0),), (ReceiveOp(0, "a"),)],
    )
    assert (first, second) == pytest.approx((9, 3))


def test_who_asks_anybody_is_served_by_whoever_has_something() -> None:
    """A server that takes two messages, one after the other; over a way of 0.5 s a notice, a word and the data."""
    server = [(ReceiveOp(None, None),), (ReceiveOp(None, None),)]
    assert times(server, [(send(0),)], [(SleepOp(0.25), send(0))])[0] == pytest.approx(2)
    assert times(server[:1], [(SleepOp(3.0),), (send(0, wait=True),)], way=0.5)[0] == pytest.approx(3 + 0.5 + 0.5 + 1.5)


def test_waiting_for_a_receiver_that_never_asks_is_a_deadlock() -> None:
    with pytest.raises(DeadlockError, match=r"worker 0 [^;]*worker 1 to receive[^;]*''"):
        times([(send(1, wait=True),)], [(ReceiveOp(0, "other"),)])
