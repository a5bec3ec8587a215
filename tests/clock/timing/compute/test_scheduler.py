"""Scheduling compute on one device: hand-computed cases and invariants."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SendOp, StepOps, WaveOps
from simdist._src.clock.communication.descriptors import ReceiveOp as Receive
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.scheduler import DeviceScheduler, VectorizedScheduler
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.overlap import FSDP, NoOverlap, Overlap
from simdist._src.clock.timing.step_time import StepSimulator
from simdist.network import Star

TIMES = st.integers(0, 20).map(lambda quarters: quarters / 4)
#: some vanish beside the time at which they are done, and still wait for their turn
LENGTHS = st.one_of(TIMES, st.sampled_from([1e-20, 1e-141]))


def asked(tasks: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return when tasks (ready, seconds) begin and end by the agenda."""
    agenda = VectorizedScheduler(1)
    spans = [agenda.add(np.array([ready]), np.array([seconds])) for ready, seconds in tasks]
    return [(float(begin[0]), float(end[0])) for begin, end in spans]


def happened(tasks: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the same event by event."""
    carrier = SimulatedTransport(Star(bandwidth=1e9).network(2))
    spans: dict[int, tuple[float, float]] = {}
    processor = DeviceScheduler(carrier, lambda number, begun: spans.update({number: (begun, carrier.now)}))
    for number, (ready, seconds) in enumerate(tasks):
        carrier.call_at(ready, partial(processor.add, number, seconds))
    while (upcoming := carrier.next_time()) is not None:
        carrier.now = upcoming
        while carrier.is_due():
            carrier.run_due_events()
    return [spans[number] for number in range(len(tasks))]


def test_an_earlier_task_interrupts_a_later_one() -> None:
    """Compression (1 s, from second 2) takes its time from a pass of 4 s that began at second 1."""
    assert asked([(2.0, 1.0), (1.0, 4.0)]) == [(2.0, 3.0), (1.0, 6.0)]
    assert happened([(2.0, 1.0), (1.0, 4.0)]) == [(2.0, 3.0), (1.0, 6.0)]


@given(st.lists(st.tuples(TIMES, LENGTHS), max_size=8))
def test_both_ways_agree_and_no_work_is_lost(tasks: list[tuple[float, float]]) -> None:
    planned = asked(tasks)
    for (ready, seconds), (begin, end), (begun, over) in zip(tasks, planned, happened(tasks), strict=True):
        assert end == pytest.approx(over, abs=1e-12)
        if seconds:
            assert begin == pytest.approx(begun, abs=1e-12)
        assert ready <= begin <= end - seconds + 1e-12
    # one device: until the last end no more is done than there is time for
    for last in {end for _, end in planned}:
        done = sum(seconds for (_, seconds), (_, end) in zip(tasks, planned, strict=True) if end <= last)
        assert done <= last + 1e-12


def priced(step: StepOps, overlap: Overlap | None = None) -> tuple[float, float]:
    """Return seconds of a step and of its computing; two workers, 1 FLOP/s, a link of 1 byte a second."""
    simulator = StepSimulator(
        Star(bandwidth=8.0, latency=0).network(2),
        (2, 1),
        collectives_named("ring"),
        ComputeModel(1.0, (1.0, 1.0)),
        overlap,
    )
    timing = simulator.simulate(step)
    return timing.duration, timing.compute_seconds


def reduction(size: int, encode: float, decode: float, tensor: str = "w") -> CollectiveOp:
    codes = [ComputeOp(seconds, what=what) for seconds, what in ((encode, "encode"), (decode, "decode"))]
    return CollectiveOp("all_reduce", "replicas", "grad_reduce", tensor, "int8", size, 0, *codes)


def test_what_travels_is_encoded_before_and_decoded_after() -> None:
    """Two all-reduces of 10 and 20 bytes in one wave: 3 + 1 s to encode, 30 s on the wire, 1 + 2 s to decode."""
    assert priced(((reduction(10, 3.0, 1.0), reduction(20, 1.0, 2.0)),)) == (37.0, 7.0)


def test_compressing_under_a_backward_pass_takes_its_time_from_it() -> None:
    """Three passes of 10 s; what is reduced after each costs 1 + 1 s and travels for 4 s.

    The first two reductions hide: their 4 s of computing delay the passes to 34 s. The last takes 1 + 4 + 1 s more.
    """
    step: StepOps = tuple(
        wave
        for unit in "abc"
        for wave in ((ComputeOp(10.0, purpose="backward", tensor=unit),), (reduction(4, 1.0, 1.0, unit),))
    )
    assert priced(step, FSDP()) == (40.0, 36.0)
    assert priced(step, NoOverlap()) == (48.0, 36.0)


def test_messages_cost_their_sender_and_their_receiver() -> None:
    """Encoding takes the sender 2 s, decoding the receiver 3 s: 5 bytes arrive after 7 s and are read after 10."""
    clock = EventClock(
        Star(bandwidth=8.0, latency=0).network(2), (2, 1), collectives_named("ring"), ComputeModel(1.0, (1.0, 1.0))
    )
    sent: WaveOps = (SendOp(0, 5, "grad_push", "w", "int8", "", True, ComputeOp(2.0), ComputeOp(3.0)),)
    clock.submit(0, (Receive(None, None),))
    clock.submit(1, sent)
    woken = {}
    while found := clock.advance():
        woken |= {one.worker: one.time for one in found}
    assert woken == {1: 7.0, 0: 10.0}
    assert [clock.compute_seconds(worker) for worker in (0, 1)] == [3.0, 2.0]
