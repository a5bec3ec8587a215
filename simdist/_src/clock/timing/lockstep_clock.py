"""Simulated clock of a run in which all workers execute the same operations in every step (lockstep).

It is used both during training and to re-simulate a stored run under another network.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.clock.timing.graph.background import InFlight
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming


@dataclass(slots=True)
class StepTimes:
    """Simulated times of one step, in seconds.

    Attributes:
        start: time at which the first worker started the step, since the start of the run.
        simulated_seconds: time at which the last worker finished the step, since the start of the run.
        compute_seconds: compute time, averaged over workers.
        exposed_comm_seconds: the rest of the step, spent waiting for the network or for other workers.
        hidden_comm_seconds: compute time that overlapped with communication, averaged over workers.
        timing: the times of each task on each worker, relative to ``start``.
    """

    start: float
    simulated_seconds: float
    compute_seconds: float
    exposed_comm_seconds: float
    hidden_comm_seconds: float
    timing: StepTiming


class ExposedTimeTracker:
    """Tracker of each step's exposed (non-compute) time, such that exposed and compute time sum to the run time.

    If some workers run ahead, a step can add 3 s to the run although the average worker computes for 4 s. That step's
    exposed time is 0. The extra 1 s is subtracted from the exposed time of later steps.
    """

    def __init__(self) -> None:
        self._ahead = 0.0

    def add_step(self, duration: float, compute_seconds: float) -> float:
        """Record a training step and return the seconds of it that were not spent computing.

        ``duration`` is in seconds, and ``compute_seconds`` is averaged over workers.
        """
        rest = duration - compute_seconds - self._ahead
        self._ahead = max(0.0, -rest)
        return max(0.0, rest)


class LockstepClock:
    """Clock that adds up the simulated durations of training steps in which all workers run the same operations.

    Attributes:
        buckets: by step, from 1, the number that ``overlap.buckets: auto`` took, if it took one.
    """

    def __init__(self, simulator: StepSimulator) -> None:
        self.buckets: dict[int, int] = {}
        self._simulator = simulator
        self._start = 0.0
        self._now = 0.0
        self._lag: tuple[float, ...] | None = None
        self._in_flight: tuple[InFlight, ...] = ()
        self._number = 0
        #: The last step and its timing, if repeating that step would give the same timing.
        self._steady: tuple[StepOps, StepTiming] | None = None
        self._exposure = ExposedTimeTracker()

    @property
    def state(self) -> dict[str, Any]:
        """The clock's state as plain data; equal states give equal times for later steps."""
        lag = None if self._lag is None else list(self._lag)
        state = {"start": self._start, "now": self._now, "lag": lag, "number": self._number}
        return (
            {**state, "in_flight": [list(transfer.start) for transfer in self._in_flight]} if self._in_flight else state
        )

    def change_mesh(self, simulator: StepSimulator) -> None:
        """Switch to the ``simulator`` of a new device mesh. Its workers start together, with no pending collectives."""
        self._simulator = simulator
        self._start = self._now
        self._lag = None
        self._in_flight = ()
        self._steady = None

    def predict_end(self, ops: StepOps) -> float:
        """Return when the next step would end if it consisted of ``ops``, in simulated seconds since the run began."""
        timing = self._simulator.simulate(ops, self._lag, self._number + 1, self._start, self._in_flight)
        return self._start + timing.duration

    def advance(self, ops: StepOps) -> StepTimes:
        """Simulate the next training step, made of ``ops``, move the clock to its end, and return its times."""
        self._number += 1
        if self._steady is not None and self._steady[0] is ops:
            timing = self._steady[1]
        else:
            timing = self._simulator.simulate(ops, self._lag, self._number, self._start, self._in_flight)
            repeats = (
                self._simulator.is_stationary and timing.lag_after == self._lag and timing.in_flight == self._in_flight
            )
            self._steady = (ops, timing) if repeats else None
        if buckets := self._simulator.choose_buckets(ops):
            self.buckets[self._number] = buckets
        start = self._start
        before = self._now
        self._now = start + timing.duration
        self._start = start + timing.advance
        self._lag = timing.lag_after
        self._in_flight = timing.in_flight
        exposed = self._exposure.add_step(self._now - before, timing.compute_seconds)
        return StepTimes(start, self._now, timing.compute_seconds, exposed, timing.hidden_comm_seconds, timing)


def collective_times(ops: StepOps, times: StepTimes) -> Iterator[tuple[float, float]]:
    """Yield the (start, end) of each collective of a training step, in seconds since the run began.

    A collective whose payload size differs between process groups yields one pair per group.
    """
    for number, (wave, items) in enumerate(zip(ops, times.timing.waves, strict=True)):
        for item, (op, interval) in enumerate(zip(wave, items, strict=True)):
            if isinstance(op, CollectiveOp):
                for start, end in times.timing.find_group_times((number, item), op.axis) if op.by_group else [interval]:
                    yield times.start + start, times.start + end
