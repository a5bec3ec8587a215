"""Simulation of a step with many equal micro-batches from the first two and the last of them.

If all workers begin and end the second micro-batch together, with nothing else running, every later one takes as long.
The times are those of the full simulation up to rounding. If that condition does not hold, the full step is simulated.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, fields
from functools import cached_property, partial
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from simdist._src.clock.communication.algorithms import Plan
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps, has_unequal_groups
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.graph.background import InFlight, has_handles
from simdist._src.clock.timing.graph.batch_shares import find_micro_batches
from simdist._src.clock.timing.graph.closed_form import TaskTimes
from simdist._src.clock.timing.graph.sections import find_sections, simulate_sections, split_at_barriers
from simdist._src.clock.timing.graph.task_durations import TimedGraph
from simdist._src.clock.timing.graph.tasks import StepGraph, count_collectives
from simdist._src.clock.timing.overlap.barriers import has_known_barriers
from simdist._src.clock.timing.step_time import Interval, StepSimulator, StepTiming, delay_workers, summarize_times

#: Fewer micro-batches are not worth omitting.
MIN_OMITTED = 2
#: Relative difference up to which workers reach a point together.
_TOLERANCE = 1e-12


class ShortStep(NamedTuple):
    """A step without ``omitted`` copies of its second micro-batch, whose waves are ``ops[repeated]``."""

    ops: StepOps
    repeated: slice
    omitted: int


def shorten_step(step: StepOps) -> ShortStep | None:
    """Return a step without most of its leading equal micro-batches, or None if it has few."""
    starts = list(islice(find_micro_batches(step), 3))
    if len(starts) < 3:
        return None
    _, second, third = starts  # the first may differ, as it does if it alone gathers the parameters
    micro_batch = step[second:third]
    length = len(micro_batch)
    copies = 1
    # Each copy must be followed by the start of another micro-batch.
    while step[second + copies * length : second + (copies + 1) * length + 1] == (*micro_batch, micro_batch[0]):
        copies += 1
    if copies - 1 < MIN_OMITTED:
        return None
    ops = step[:third] + step[second + copies * length :]
    return ShortStep(ops, slice(second, third), copies - 1)


@dataclass(frozen=True, eq=False, kw_only=True)
class RepeatedTiming(StepTiming):
    """The times of a whole step, except that ``graph``, ``begin`` and ``end`` are those of its short form.

    Attributes:
        tasks, seconds: the tasks and the duration of the repeated micro-batch.
    """

    short: ShortStep
    tasks: slice
    seconds: float

    @cached_property
    def waves(self) -> tuple[tuple[Interval, ...], ...]:
        simulated = self._find_op_times()
        _, repeated, omitted = self.short
        waves = list(simulated[: repeated.stop])
        for copy in range(1, omitted + 1):
            waves += _shift(simulated[repeated], copy * self.seconds)
        return (*waves, *_shift(simulated[repeated.stop :], omitted * self.seconds))

    @property
    def last_end(self) -> float:
        return super().last_end + self.short.omitted * self.seconds

    @property
    def collectives(self) -> Counter[str]:
        each = count_collectives(self.graph.tasks[self.tasks])
        return super().collectives + Counter({axis: count * self.short.omitted for axis, count in each.items()})


def _shift(waves: tuple[tuple[Interval, ...], ...], seconds: float) -> list[tuple[Interval, ...]]:
    return [tuple([(begin + seconds, end + seconds) for begin, end in wave]) for wave in waves]


class RepeatingSimulator(StepSimulator):
    """A :class:`StepSimulator` that simulates equal micro-batches, and equal sections of steps, only once."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        compute = self._compute
        # Measured times and shares of the batch are divided among a step's micro-batches.
        models = (compute, *compute.by_worker)
        is_additive = all(model.profile is None and model.batch_share == 1 for model in models)
        self._shortens = is_additive and not self.network.varies and has_known_barriers(self._overlap)
        #: By identity, each step and its short form.
        self._short: dict[int, tuple[StepOps, ShortStep | None]] = {}
        self._latest: tuple[StepTiming, int, StepTiming | None] | None = None

    def _list_plans(self, step: StepOps) -> tuple[tuple[Plan, ...], ...]:
        if (short := self._shorten(step)) is None:
            return super()._list_plans(step)
        plans = super()._list_plans(short.ops)
        start = _count_collective_ops(short.ops[: short.repeated.start])
        stop = _count_collective_ops(short.ops[: short.repeated.stop])
        return plans[:stop] + plans[start:stop] * short.omitted + plans[stop:]

    def _simulate(
        self, step: StepOps, lag: tuple[float, ...] | None, number: int, clock: float, in_flight: tuple[InFlight, ...]
    ) -> StepTiming:
        short = self._shorten(step)
        if short is None or in_flight:
            return super()._simulate(step, lag, number, clock, in_flight)
        timing = super()._simulate(short.ops, lag, number, clock, ())
        if self._latest is None or self._latest[0] is not timing or self._latest[1] != short.omitted:
            self._latest = timing, short.omitted, _extend(timing, self._look_up(short.ops).costs, short)
        return self._latest[2] or super()._simulate(step, lag, number, clock, ())

    def _evaluate_step(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes | None:
        # Sections come first, because most of them are cached.
        times = simulate_sections(split_at_barriers(graph, merges=True), seconds, lag, partial(self._run, clock=clock))
        return times or self._evaluate_closed_form(graph, seconds, lag, clock)

    def _run(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes:
        run = partial(super()._run, clock=clock)
        if graph.is_unequal or not self.is_stationary:
            return run(graph, seconds, lag)
        return self._shared.sections.simulate(graph, seconds, lag, self._times, run)

    def _shorten(self, step: StepOps) -> ShortStep | None:
        if id(step) not in self._short:
            short = shorten_step(step) if self._shortens else None
            if short is not None and (has_handles(short.ops) or has_unequal_groups(short.ops)):
                short = None
            self._short[id(step)] = step, short
        return self._short[id(step)][1]


def _count_collective_ops(waves: StepOps) -> int:
    return sum(isinstance(op, CollectiveOp) for wave in waves for op in wave)


def _extend(timing: StepTiming, costs: TimedGraph, short: ShortStep) -> RepeatedTiming | None:
    """Return the times of the whole step, or None if the repeated micro-batch depends on its neighbors."""
    graph = timing.graph
    barriers = [section.start for section in find_sections(graph)]
    first = _find_barrier(graph, barriers, short.repeated.start)
    last = _find_barrier(graph, barriers, short.repeated.stop)
    if not first or not last:
        return None
    begin = timing.end[:first].max(axis=0)
    end = timing.end[:last].max(axis=0)
    if max(np.ptp(begin), np.ptp(end)) > _TOLERANCE * end.max():
        return None
    tasks = slice(first, last)
    kernels = sum(costs.seconds[number] for number in costs.kernels if first <= number < last)
    times = TaskTimes(timing.begin[tasks], timing.end[tasks], end)
    micro_batch = StepGraph(graph.step, graph.tasks[tasks])
    each = summarize_times(micro_batch, times, np.array([kernels]), times.begin[:0], times.end[:0])
    seconds = float(end.max() - begin.max())
    delayed = delay_workers(timing, np.full(len(end), short.omitted * seconds))
    values = {field.name: getattr(delayed, field.name) for field in fields(StepTiming)}
    values["begin"] = timing.begin
    values["end"] = timing.end
    values["compute_seconds"] += short.omitted * each.compute_seconds
    values["hidden_comm_seconds"] += short.omitted * each.hidden_comm_seconds
    return RepeatedTiming(**values, short=short, tasks=tasks, seconds=seconds)


def _find_barrier(graph: StepGraph, barriers: list[int], wave: int) -> int | None:
    """Return the last of ``barriers``, which are task indices, that separates the earlier waves from ``wave`` on."""
    earlier = [number for number, task in enumerate(graph.tasks) if task.places and task.places[0][0] < wave]
    later = next(number for number, task in enumerate(graph.tasks) if task.places and task.places[0][0] >= wave)
    return max((barrier for barrier in barriers if earlier[-1] < barrier <= later), default=None)
