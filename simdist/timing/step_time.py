"""Seconds of a recorded lock-step step under a network: values never depend on time, so no tensor is needed.

Two ways give the same times (to 1e-12): a closed evaluation, where collectives provably do not disturb each other, and
an event-driven replay. ``retime`` and the engines price with this one class, so their times are equal.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TypeAlias

import numpy as np

from simdist.communication.algorithms import Collectives, Plan
from simdist.communication.descriptors import CollectiveOp, StepOps
from simdist.network.array_types import Floats
from simdist.network.network import Network
from simdist.timing.collectives.durations import TOGETHER, CollectiveTimes
from simdist.timing.collectives.selection import Planner
from simdist.timing.compute.contention import Contention
from simdist.timing.compute.model import ComputeModel
from simdist.timing.graph.closed_form import Evaluation, TaskTimes
from simdist.timing.graph.flow_replay import Replay
from simdist.timing.graph.sections import one_by_one, sections
from simdist.timing.graph.step_items import Place
from simdist.timing.graph.task_durations import Costed, costed
from simdist.timing.graph.tasks import StepGraph
from simdist.timing.overlap import NoOverlap, Overlap

Interval: TypeAlias = "tuple[float, float]"


@dataclass(frozen=True, eq=False)
class StepTiming:
    """When things happen within a step; all times in seconds from the step's start (lag zero).

    Steps are chained by adding ``advance`` to the start and handing ``lag_after`` to the next ``price``. The latest
    worker's clock is then start + ``duration``.

    Attributes:
        duration: when the latest worker finishes.
        finish: when each worker finishes.
        advance: when the earliest worker finishes: the start of the next step.
        lag_after: how far each worker is behind that (zero or more).
        waves: per wave and item the earliest start and the latest end over the workers or groups.
        compute_seconds: time busy computing, mean over the workers; without what kernels of collectives take of it.
        hidden_comm_seconds: of it, with something of the worker's on the network meanwhile, mean over the workers.
        graph: the tasks that the step was run as.
        begin, end: when each task runs on each worker, shape [tasks, workers].
    """

    duration: float
    finish: tuple[float, ...]
    advance: float
    lag_after: tuple[float, ...]
    waves: tuple[tuple[Interval, ...], ...]
    compute_seconds: float
    hidden_comm_seconds: float
    graph: StepGraph
    begin: Floats
    end: Floats


@dataclass(frozen=True, eq=False)
class _Known:
    """What is known of a step whatever the time; ``plans``: of each group, for every collective in order."""

    costs: Costed
    plans: tuple[tuple[Plan, ...], ...]

    @cached_property
    def sections(self) -> tuple[tuple[slice, StepGraph], ...]:
        """The graph in pieces that follow one after the other."""
        return tuple(sections(self.costs.graph))


class StepPricer:
    """Prices steps of descriptors that are the same for every worker.

    Args:
        network: routes and links between the workers.
        mesh: (replicas, shards).
        collectives: which plan carries out a collective.
        compute: how long workers compute.
        overlap: what of a step may run at the same time.
        exact: replay every step, never take the closed evaluation (tests hold one against the other).
    """

    #: numbers that remembered steps may hold in all
    _REMEMBERED = 2**24

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, int],
        collectives: Collectives,
        compute: ComputeModel,
        overlap: Overlap | None = None,
        *,
        exact: bool = False,
    ) -> None:
        assert network.workers == mesh[0] * mesh[1] == compute.workers
        self.network = network
        self._compute = compute
        self._overlap = overlap or NoOverlap()
        self._exact = exact
        self.planner = Planner(network, mesh, collectives)
        self._times = CollectiveTimes(network, self.planner)
        self._contention = Contention(network, self.planner, compute)
        self._known: dict[StepOps, _Known] = {}
        self._last: tuple[StepOps, _Known] | None = None
        self._steps: dict[tuple[object, ...], StepTiming] = {}
        self._held = 0

    def plans(self, step: StepOps) -> tuple[tuple[Plan, ...], ...]:
        """Return the plan of each group for every collective of a step, in order."""
        return self._look_up(step).plans

    def price(
        self, step: StepOps, lag: tuple[float, ...] | None = None, number: int = 1, clock: float = 0.0
    ) -> StepTiming:
        """Return the times of a step that each worker begins ``lag`` seconds (zero or more) after the step's start.

        Args:
            number: of the step, from 1: stragglers differ from step to step.
            clock: simulated seconds at the step's start: capacities may vary with time.

        Raises:
            RunError: when a transfer waits for a link that never comes up again.
        """
        workers = self.network.workers
        lag = lag or (0.0,) * workers
        assert len(lag) == workers
        assert min(lag) >= 0
        slowness = self._compute.slowness_in(number)
        known = self._look_up(step)
        key = (id(known), lag, slowness, clock if self.network.varies else None)
        timing = self._steps.get(key)
        if timing is None:
            timing = self._price(known, np.array(lag), slowness, clock)
            self._remember(key, timing)
        return timing

    def watched(
        self, step: StepOps, watch: Callable[[float, Floats], None], lag: tuple[float, ...], number: int, clock: float
    ) -> None:
        """Replay a step for an observer: ``watch`` is told (time, bit/s in use on each link) as that changes."""
        known = self._look_up(step)
        seconds = known.costs.on_workers(self._compute.slowness_in(number))
        Replay(known.costs.graph, self.network, self.planner, seconds, np.array(lag), clock, watch).run()

    def _look_up(self, step: StepOps) -> _Known:
        # a step is a big value to hash, and most are the same object as the one before
        if self._last is None or self._last[0] is not step:
            if step not in self._known:
                self._known[step] = self._study(step)
            self._last = step, self._known[step]
        return self._last[1]

    def _study(self, step: StepOps) -> _Known:
        costs = costed(step, self._overlap, self._compute, self._contention)
        plans: dict[Place, tuple[int, tuple[Plan, ...]]] = {}
        for task in costs.graph.tasks:
            if (op := task.collective) is not None:
                chosen = self.planner.plans(op.axis, op.op, task.payload_bytes, op.root)
                for place, part in zip(task.places, task.ops, strict=True):
                    # of one that travels in parts, the plan of the largest is told
                    size = part.payload_bytes if isinstance(part, CollectiveOp) else 0
                    if place not in plans or size > plans[place][0]:
                        plans[place] = size, chosen
        return _Known(costs, tuple(plans[place][1] for place in sorted(plans)))

    def _price(self, known: _Known, lag: Floats, slowness: tuple[float, ...], clock: float) -> StepTiming:
        seconds = known.costs.on_workers(slowness)
        found: TaskTimes | None = None
        if not self._exact:
            found = self._closed(known.costs.graph, seconds, lag, clock)
            if found is None and len(known.sections) > 1:
                run = partial(self._run, clock=clock)
                found = one_by_one(known.sections, seconds, lag, run)
        if found is None:
            found = self._replayed(known.costs.graph, seconds, lag, clock)
        return _timing(known.costs.graph, found, math.fsum(known.costs.kernels.values()))

    def _run(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes:
        return self._closed(graph, seconds, lag, clock) or self._replayed(graph, seconds, lag, clock)

    def _closed(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes | None:
        return Evaluation(graph, self.planner.groups, self._times, seconds, lag, clock).run()

    def _replayed(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes:
        return Replay(graph, self.network, self.planner, seconds, lag, clock, lump=not self._exact).run()

    def _remember(self, key: tuple[object, ...], timing: StepTiming) -> None:
        """Keep a timing, dropping the oldest when they hold too much."""
        self._held += 2 * timing.begin.size + len(timing.waves)
        while self._steps and self._held > self._REMEMBERED:
            oldest = self._steps.pop(next(iter(self._steps)))
            self._held -= 2 * oldest.begin.size + len(oldest.waves)
        self._steps[key] = timing


def _timing(graph: StepGraph, times: TaskTimes, kernels: float) -> StepTiming:
    waves: list[list[Interval]] = [[(math.inf, -math.inf)] * len(ops) for ops in graph.step]
    if graph.tasks:
        starts, ends = times.begin.min(axis=1).tolist(), times.end.max(axis=1).tolist()
        for task, start, end in zip(graph.tasks, starts, ends, strict=True):
            for wave, item in task.places:
                before = waves[wave][item]
                waves[wave][item] = (min(before[0], start), max(before[1], end))
    finish = times.finish
    duration, advance = float(finish.max()), float(finish.min())
    computes = np.array([task.computes for task in graph.tasks], dtype=bool)
    travels = np.array([task.collective is not None and not task.free for task in graph.tasks], dtype=bool)
    busy = _busy(times.begin[computes], times.end[computes])
    talking = _busy(times.begin[travels], times.end[travels])
    both = _busy(times.begin[computes | travels], times.end[computes | travels])
    # a device does one thing at a time: what it is busy with beside its passes' work is that of kernels
    busy = busy - kernels
    hidden = busy + talking - both
    return StepTiming(
        duration=duration,
        finish=tuple(finish.tolist()),
        advance=advance,
        lag_after=tuple(_on_grid(end - advance, duration) for end in finish.tolist()),
        waves=tuple(tuple(items) for items in waves),
        compute_seconds=_mean(busy),
        hidden_comm_seconds=_mean(np.where(hidden > TOGETHER * duration, hidden, 0.0)),
        graph=graph,
        begin=times.begin,
        end=times.end,
    )


def _busy(begin: Floats, end: Floats) -> Floats:
    """Return for how long at least one of some intervals runs, per worker; shapes [intervals, workers]."""
    if not len(begin):
        return np.zeros(begin.shape[1])
    # in most steps most workers do the same as the first, at the same time
    unlike = np.flatnonzero(((begin != begin[:, :1]) | (end != end[:, :1])).any(axis=0))
    found = np.full(begin.shape[1], _covered(begin[:, :1], end[:, :1])[0])
    found[unlike] = _covered(begin[:, unlike], end[:, unlike])
    return found


def _covered(begin: Floats, end: Floats) -> Floats:
    order = np.argsort(begin, axis=0, kind="stable")
    begin, end = np.take_along_axis(begin, order, 0), np.take_along_axis(end, order, 0)
    until = np.maximum.accumulate(end, axis=0)
    covered = np.vstack([np.full((1, begin.shape[1]), -np.inf), until[:-1]])
    busy: Floats = np.maximum(0.0, end - np.maximum(begin, covered)).sum(axis=0)
    return busy


def _mean(values: Floats) -> float:
    return math.fsum(values.tolist()) / len(values)


def _on_grid(lag: float, duration: float) -> float:
    """Round a lag to a grid of about 1e-13 of the step, so that a lag that settles is the same number each step.

    Without it the last bits would wander, and no step would be priced from memory.
    """
    grid = math.ldexp(1.0, math.frexp(duration)[1] - 44)
    return round(lag / grid) * grid if grid else lag  # no grid is fine enough for the smallest of numbers
