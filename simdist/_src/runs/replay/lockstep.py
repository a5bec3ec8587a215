"""The recording and the replay of a run whose workers all issue the same operations."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import groupby

import numpy as np

from simdist._src.clock.communication.algorithms import Plan
from simdist._src.clock.communication.descriptors import StepOps, WaveOps
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.graph.background import BACKGROUND_STREAM
from simdist._src.clock.timing.graph.uniform_closed_form import is_uniform
from simdist._src.clock.timing.lockstep_clock import LockstepClock, StepTimes, collective_times
from simdist._src.clock.timing.step_time import StepTiming
from simdist._src.runs.lockstep.trace_export import StepTracer
from simdist._src.runs.replay.recording import ClockReplay, OpSpan, RecordedSteps, ReplayOptions, StepTimeline
from simdist._src.runs.replay.repeated_waves import count_waves, sum_useful_seconds
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.operation_log import ProgramFile, StepCycle
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.worker.program.mesh_shape import MeshShape


class LockstepSteps(RecordedSteps):
    """The operations of each step, of which equal ones are usually the same object."""

    def __init__(self, program: Sequence[StepOps]) -> None:
        self._program = program

    @cached_property
    def stored(self) -> ProgramFile:
        stored = ProgramFile()
        stored.is_cycle = self.is_cycle
        for ops in self._program:
            stored.add(ops)
        return stored

    @property
    def is_cycle(self) -> bool:
        return isinstance(self._program, StepCycle)

    @property
    def busiest_ops(self) -> Sequence[StepOps]:
        return self._program

    def count_steps(self) -> int:
        return len(self._program)

    def count_first_operations(self) -> int:
        return sum(map(len, self._program[0]))

    def identify_steps(self) -> Sequence[Hashable]:
        return self.stored.steps

    def repeat(self, repetition: Repetition) -> LockstepSteps:
        return LockstepSteps(repetition.expand_items(self._program)) if repetition.added_steps else self

    def select(self, steps: Sequence[int]) -> LockstepSteps:
        return LockstepSteps([self._program[step - 1] for step in steps])

    def select_cycle(self, steps: Sequence[int]) -> LockstepSteps:
        return LockstepSteps(StepCycle(self._program[step - 1] for step in steps))

    def sum_by_step(self, measure: Callable[[WaveOps], float], workers: Sequence[int]) -> Column:
        values = {id(wave): measure(wave) for wave, _ in count_waves(self._program)}
        distinct = {id(ops): ops for ops in self._program}
        sums = {key: sum(values[id(wave)] for wave in ops) for key, ops in distinct.items()}
        return np.array([sums[id(ops)] for ops in self._program], dtype=np.float64)[:, None]

    def sum_useful_seconds(self, model: ComputeModel, mesh: MeshShape) -> float:
        return sum_useful_seconds(self._program, model)

    def simulate(self, conditions: HasTimingConfig, options: ReplayOptions) -> LockstepReplay:
        return LockstepReplay(self._program[: options.last_step], conditions, options)

    def repeat_cycle(self, conditions: HasTimingConfig, options: ReplayOptions) -> Callable[[int], ClockReplay]:
        replayed = LockstepReplay(self._program, conditions, options)
        steps = self.count_steps()

        def simulate_periods(periods: int) -> LockstepReplay:
            replayed.extend([*self._program] * (periods - len(replayed.times) // steps))
            return replayed

        return simulate_periods


class LockstepReplay(ClockReplay):
    """The times of lockstep steps.

    Attributes:
        times: the detailed times of each step.
        plans: returns the algorithms of a step's collectives.
    """

    def __init__(
        self,
        program: Sequence[StepOps],
        conditions: HasTimingConfig,
        options: ReplayOptions,
    ) -> None:
        simulator = options.simulator or build_step_simulator(conditions, None, options.shared, options.shortcuts)
        self._program: list[StepOps] = []
        self._mesh = conditions.mesh.shape
        self.network = simulator.network
        self.plans: Callable[[StepOps], Sequence[Sequence[Plan]]] = simulator.plans
        clock = options.after._clock if isinstance(options.after, LockstepReplay) else LockstepClock(simulator)
        assert clock is not None
        clock.change_mesh(simulator)
        self._clock: LockstepClock | None = clock
        self.buckets = clock.buckets
        self.times: list[StepTimes] = []
        self.extend(program)
        if options.trace is not None:
            tracer = StepTracer(options.trace, simulator)
            for step, (ops, times) in enumerate(zip(program, self.times, strict=True), 1):
                tracer.add(step, ops, times)

    def extend(self, program: Sequence[StepOps]) -> None:
        """Simulate further steps. The ledger and the timelines must not have been read."""
        assert self._clock is not None
        self._program += program
        self.times += map(self._clock.advance, program)
        self.columns = {name: [getattr(times, name) for times in self.times] for name in TIME_COLUMNS}
        self.work = sum(timing.work for timing, _ in groupby(times.timing for times in self.times))

    def build_ledger(self, steps: range, origin: float) -> Ledger:
        ledger = Ledger(self._mesh, self.plans)
        for number, index in enumerate(steps, 1):
            ops = self._program[index]
            times = self.times[index]
            shifted = replace(times, start=times.start - origin) if origin else times
            ledger.defer_step(number, ops, partial(collective_times, ops, shifted))
        return ledger

    def list_transfers(self) -> Sequence[Sequence[LedgerEntry]]:
        return list(map(self.ledger.list_entries, self._program))

    def list_overlaps(self) -> Column:
        return np.array([times.timing.duration - times.timing.advance for times in self.times])

    def list_arrivals(self) -> Column:
        # The predicted end of a non-blocking collective ignores later traffic, but such collectives end in order.
        counts = {
            timing: sum(x.stream == BACKGROUND_STREAM for x in timing.graph.tasks) for timing in self._list_timings()
        }
        started = np.cumsum([counts[times.timing] for times in self.times])
        ended = np.maximum.accumulate(started - [len(times.timing.in_flight) for times in self.times])
        steps = np.maximum(np.searchsorted(ended, started), np.arange(len(started)))
        return np.append(self.columns["simulated_seconds"], np.inf)[steps]

    def list_ends(self) -> Column:
        offsets = {timing: np.array([*timing.finish, timing.last_end]) for timing in self._list_timings()}
        return np.array([times.start + offsets[times.timing] for times in self.times])

    @cached_property
    def timelines(self) -> list[StepTimeline]:
        timelines: list[StepTimeline] = []
        previous: StepTiming | None = None
        for ops, times in zip(self._program, self.times, strict=True):
            timing = times.timing
            if timing is previous:
                timelines.append(timelines[-1])
                continue
            spans = [
                OpSpan(number, op, *interval)
                for number, (wave, intervals) in enumerate(zip(ops, timing.waves, strict=True))
                for op, interval in zip(wave, intervals, strict=True)
            ]
            # The slowest worker starts when it has finished the previous step.
            start = max(previous.lag_after) if previous else 0.0
            timelines.append(StepTimeline(spans, start, timing.duration, timing.collectives))
            previous = timing
        return timelines

    def release(self) -> None:
        """Keep each task's first start and last end and the chosen algorithms, but not the simulator's caches."""
        plans = {key: self.plans(ops) for key, ops in {id(ops): ops for ops in self._program}.items()}
        self.plans = lambda ops: plans[id(ops)]
        self._clock = None
        merged = {timing: _merge_workers(timing) for timing in self._list_timings()}
        self.times = [replace(times, timing=merged[times.timing]) for times in self.times]

    def _list_timings(self) -> set[StepTiming]:
        return {times.timing for times in self.times}


def _merge_workers(timing: StepTiming) -> StepTiming:
    if is_uniform(timing.begin) and is_uniform(timing.end):
        return replace(timing, begin=timing.begin[:, :1].copy(), end=timing.end[:, :1].copy())
    return replace(timing, begin=timing.begin.min(axis=1, keepdims=True), end=timing.end.max(axis=1, keepdims=True))
