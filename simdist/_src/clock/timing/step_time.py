"""Simulation of the duration of a synchronous training step on a network, from operation sizes alone.

Two methods give the same times to within 1e-12: a closed-form evaluation, used if collectives provably do not contend
for links, and an event simulation. Training runs and ``retime``, which re-simulates a stored run under another network,
both use :class:`StepSimulator`, so their times are equal.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Hashable, MutableMapping
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from statistics import fmean
from typing import TypeAlias

import numpy as np

from simdist._src.clock.communication.algorithms import Collectives, Plan
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps, has_unequal_groups
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.bounded_cache import create_bounded_cache
from simdist._src.clock.timing.collectives.durations import CollectiveTimer
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.collectives.uncontended import TIME_RTOL
from simdist._src.clock.timing.compute.kernel_contention import ContentionModel
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.graph.background import (
    DetachedGraph,
    InFlight,
    detach_transfers,
    simulate_with_background,
)
from simdist._src.clock.timing.graph.closed_form import ClosedFormEvaluator, TaskTimes, are_replicas_independent
from simdist._src.clock.timing.graph.flow_replay import FlowReplay
from simdist._src.clock.timing.graph.sections import simulate_sections, split_at_barriers
from simdist._src.clock.timing.graph.step_items import StepPosition
from simdist._src.clock.timing.graph.task_durations import TimedGraph, time_groups, time_tasks
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph, count_collectives
from simdist._src.clock.timing.graph.uniform_closed_form import is_uniform
from simdist._src.clock.timing.overlap import NoOverlap, Overlap
from simdist._src.clock.timing.overlap.bucket_choice import choose_buckets, chooses_buckets, fix_buckets
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.worker.program.mesh_shape import MeshShape

Interval: TypeAlias = "tuple[float, float]"

#: The draws of stragglers, and of link rates, on which ``overlap.buckets: auto`` chooses.
_DRAWS = 8
#: The workers in all draws of stragglers. Large meshes get fewer draws, since their slowest worker varies less.
_DRAWN_WORKERS = 128


@dataclass(frozen=True, eq=False)
class StepTiming:
    """Detailed simulated times of one training step, in seconds from when the first worker starts it.

    To chain steps, add ``advance`` to the start time and pass ``lag_after`` and ``in_flight`` to the next call of
    :meth:`StepSimulator.simulate`. The slowest worker's clock is then at start + ``duration``.

    Attributes:
        duration: time at which the last worker finishes.
        finish: time at which each worker finishes.
        advance: time at which the first worker finishes, which is the start of the next step.
        lag_after: each worker's delay relative to ``advance`` (zero or more).
        compute_seconds: compute time, averaged over workers, excluding the kernels of collectives.
        hidden_comm_seconds: compute time that overlapped with the worker's communication, averaged over workers.
        graph: the step's task graph.
        begin, end: start and end time of each task on each worker; shape [tasks, workers], possibly read-only.
        in_flight: the non-blocking collectives that outlast the step. Their end times here ignore later traffic.
        groups: the process groups, if payload sizes differ between them; otherwise None.
        work: what simulating the step costs; see :class:`TaskTimes`.
    """

    duration: float
    finish: tuple[float, ...]
    advance: float
    lag_after: tuple[float, ...]
    compute_seconds: float
    hidden_comm_seconds: float
    graph: StepGraph
    begin: Floats
    end: Floats
    in_flight: tuple[InFlight, ...] = ()
    groups: MeshGroups | None = None
    work: float = 0.0

    @cached_property
    def waves(self) -> tuple[tuple[Interval, ...], ...]:
        """The (earliest start, latest end) of each operation over all workers, in seconds since the step began.

        Entry [i][j] is for the j-th operation in the step's i-th set of concurrent operations.
        """
        return self._find_op_times()

    @property
    def last_end(self) -> float:
        """Seconds from the step's start until its last task ends, which may be a transfer that outlasts the step."""
        return float(self.end.max(initial=0.0))

    @property
    def collectives(self) -> Counter[str]:
        """The number of collectives on each mesh axis. Fused collectives count once."""
        return count_collectives(self.graph.tasks)

    def find_group_times(self, place: StepPosition, axis: str) -> list[Interval]:
        """Return each process group's (start, end) seconds in the step, for a collective whose size varies by group.

        ``place`` is (i, j) for the j-th operation in the step's i-th set of concurrent operations.
        """
        assert self.groups is not None
        tasks = [number for number, task in enumerate(self.graph.tasks) if place in task.places]
        firsts = self.groups.index[axis][:, 0]
        begins = self.begin[tasks].min(axis=0)[firsts]
        ends = self.end[tasks].max(axis=0)[firsts]
        return list(zip(begins.tolist(), ends.tolist(), strict=True))

    def _find_op_times(self) -> tuple[tuple[Interval, ...], ...]:
        waves: list[list[Interval]] = [[(math.inf, -math.inf)] * len(ops) for ops in self.graph.step]
        begins, ends = (times[:, :1] if is_uniform(times) else times for times in (self.begin, self.end))
        spans = zip(self.graph.tasks, begins.min(axis=1).tolist(), ends.max(axis=1).tolist(), strict=True)
        for task, start, end in spans:
            for wave, item in task.places:
                before = waves[wave][item]
                waves[wave][item] = (min(before[0], start), max(before[1], end))
        return tuple(map(tuple, waves))


@dataclass(frozen=True, eq=False)
class _PreparedStep:
    """The parts of a step that do not depend on its start time: its task graph and its collectives' algorithms."""

    costs: TimedGraph
    planner: AlgorithmSelector

    @cached_property
    def plans(self) -> tuple[tuple[Plan, ...], ...]:
        """The algorithms, such as ring or tree: ``plans[i][g]`` runs the step's i-th collective in process group g."""
        plans: dict[StepPosition, tuple[int, tuple[Plan, ...]]] = {}
        for task in self.costs.graph.tasks:
            if task.collective is not None:
                chosen = self._select_plans(task)
                for place, part in zip(task.places, task.ops, strict=True):
                    # A split collective reports the algorithm of its largest part.
                    size = part.payload_bytes if isinstance(part, CollectiveOp) else 0
                    if place not in plans or size > plans[place][0]:
                        plans[place] = size, chosen
        return tuple(plans[place][1] for place in sorted(plans))

    def _select_plans(self, task: GraphTask) -> tuple[Plan, ...]:
        axis, op, size, root = task.transfer
        if not task.is_unequal:
            return self.planner.select_plans(axis, op, size, root)
        groups = self.planner.groups
        tasks = (task.select_worker(groups, group[0]) for group in groups.by_axis[axis])
        return tuple(self._select_plans(group_ops)[index] for index, group_ops in enumerate(tasks))

    @cached_property
    def detached(self) -> DetachedGraph:
        """The training step's task graph, with all non-blocking collectives moved to one background stream."""
        return detach_transfers(self.costs.graph)


class _RecentSteps[T]:
    """Values of the latest steps by identity. Hashing a step is expensive, and a period repeats a few objects."""

    _SIZE = 8

    def __init__(self) -> None:
        self._values: dict[int, tuple[StepOps, T]] = {}

    def get(self, step: StepOps, compute: Callable[[StepOps], T]) -> T:
        if id(step) not in self._values:
            if len(self._values) == self._SIZE:
                del self._values[next(iter(self._values))]
            self._values[id(step)] = step, compute(step)
        return self._values[id(step)][1]


class StepSimulator:
    """Simulator for the timing of synchronous training steps, in which every worker runs the same operations.

    Args:
        network: routes and links between the workers.
        mesh: the sizes (replicas, shards), optionally followed by the pipeline, tensor and expert parallel sizes.
        collectives: the collective algorithm, or a rule (such as NCCL's) that selects one per collective.
        compute: model of the workers' compute times.
        overlap: policy for overlapping communication with computation.
        exact: always simulate every message event by event, without the faster closed-form and symmetry shortcuts,
            which give the same times.
        shared: a cache of task graphs and timings to share among simulators whose networks differ only in bandwidth.
    """

    #: Maximum total number of elements in the cached step timings.
    _MAX_CACHED = 2**24

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, ...],
        collectives: Collectives,
        compute: ComputeModel,
        overlap: Overlap | None = None,
        *,
        exact: bool = False,
        shared: SharedResults | None = None,
    ) -> None:
        assert network.workers == MeshShape(*mesh).workers == compute.workers
        self.network = network
        self._compute = compute
        self._overlap = overlap or NoOverlap()
        self._exact = exact
        self.planner = AlgorithmSelector(network, mesh, collectives)
        self._times = CollectiveTimer(network, self.planner, shared=shared is not None)
        self._shared = shared or SharedResults()
        self._is_shared = shared is not None
        self._contention = ContentionModel(self.planner, compute)
        self._prepared: dict[StepGraph, _PreparedStep] = {}
        self._recent = _RecentSteps[_PreparedStep]()
        self._timings: MutableMapping[Hashable, StepTiming] = create_bounded_cache(
            self._MAX_CACHED, lambda timing: 2 * timing.begin.size + len(timing.graph.step)
        )
        self._replica_size = network.workers // mesh[0]
        self._independent: dict[_PreparedStep, bool] = {}
        #: Under ``overlap.buckets: auto``, each step's number.
        self._buckets: dict[StepOps, int | None] = {}
        self._recent_buckets = _RecentSteps[int | None]()
        self._fixed: dict[int, StepSimulator] = {}
        self._sample = None
        if chooses_buckets(self._overlap) and not self.is_stationary:
            build = partial(type(self), mesh=mesh, collectives=collectives, exact=exact, shared=self._shared)
            self._sample = _ConditionSample(partial(build, overlap=self._overlap), network, compute)

    @property
    def is_stationary(self) -> bool:
        """Whether a step's timing is independent of its number and of the time at which it starts."""
        return self._compute.stragglers is None and not self.network.varies

    def plans(self, step: StepOps) -> tuple[tuple[Plan, ...], ...]:
        """Return, for every collective of a step in order, the algorithm that each process group uses."""
        return self._select(step)._list_plans(step)

    def choose_buckets(self, step: StepOps) -> int | None:
        """Return the number that ``overlap.buckets: auto`` takes for a step; None if it is given or has no effect."""
        if not chooses_buckets(self._overlap):
            return None
        return self._recent_buckets.get(step, self._find_buckets)

    def simulate(
        self,
        step: StepOps,
        lag: tuple[float, ...] | None = None,
        number: int = 1,
        clock: float = 0.0,
        in_flight: tuple[InFlight, ...] = (),
    ) -> StepTiming:
        """Simulate the computation and collectives of one training step, and return when each starts and ends.

        Args:
            lag: each worker's start delay in seconds (zero or more).
            number: step number, from 1; selects the stragglers.
            clock: absolute simulated time at the start of the step; matters if link capacities vary.
            in_flight: the non-blocking collectives that earlier steps have left unfinished.

        Raises:
            RunError: if a transfer waits for a link that never recovers.
        """
        return self._select(step)._simulate(step, lag, number, clock, in_flight)

    def _find_buckets(self, step: StepOps) -> int | None:
        if step not in self._buckets:
            time_step = self._sample.estimate_seconds if self._sample else self._time_alone
            self._buckets[step] = choose_buckets(self._overlap, step, partial(time_step, step))
        return self._buckets[step]

    def _time_alone(self, step: StepOps, buckets: int, number: int = 1) -> float:
        return self._fix_buckets(buckets)._simulate(step, None, number, 0.0, ()).duration

    def _select(self, step: StepOps) -> StepSimulator:
        """Return the simulator with the number of buckets that a step takes."""
        buckets = self.choose_buckets(step)
        return self if buckets is None else self._fix_buckets(buckets)

    def _fix_buckets(self, buckets: int) -> StepSimulator:
        """Return a simulator with the same caches, whose keys tell the graphs apart."""
        if buckets not in self._fixed:
            fixed = self._fixed[buckets] = copy(self)
            fixed._overlap = fix_buckets(self._overlap, buckets)
            fixed._recent = _RecentSteps()
            fixed._fixed = {}  # a reference cycle would keep the cached timings until a full garbage collection
        return self._fixed[buckets]

    def _list_plans(self, step: StepOps) -> tuple[tuple[Plan, ...], ...]:
        return self._look_up(step).plans

    def _simulate(
        self, step: StepOps, lag: tuple[float, ...] | None, number: int, clock: float, in_flight: tuple[InFlight, ...]
    ) -> StepTiming:
        workers = self.network.workers
        lag = lag or (0.0,) * workers
        assert len(lag) == workers
        assert min(lag) >= 0
        slowness = self._compute.slowness_at_step(number)
        prepared = self._look_up(step)
        key = (prepared, lag, slowness, clock if self.network.varies else None, in_flight)
        timing = self._timings.get(key)
        if timing is None and any(lag) and not in_flight and self._has_independent_replicas(prepared):
            # Replicas of unequal speed drift apart between synchronizations, but each repeats its own timing. Removing
            # the delays between replicas lets the step hit the cache; they are added back afterwards.
            delays = np.reshape(lag, (-1, self._replica_size)).min(axis=1).repeat(self._replica_size)
            if longest := float(delays.max()):
                within = tuple(_round_lag(lags, longest) for lags in (np.array(lag) - delays).tolist())
                timing = delay_workers(self._simulate(step, within, number, clock, ()), delays)
                self._timings[key] = timing
        if timing is None:
            timing = self._compute_timing(prepared, np.array(lag), slowness, clock, in_flight)
            if timing.graph.is_unequal:
                return replace(timing, groups=self.planner.groups)
            self._timings[key] = timing
        return timing

    def replay_link_usage(
        self, step: StepOps, watch: Callable[[float, Floats], None], lag: tuple[float, ...], number: int, clock: float
    ) -> None:
        """Simulate a step, calling ``watch(time, bit/s in use on each link)`` whenever the link usage changes.

        ``number`` is the step's 1-based index in the run. Worker i starts at ``clock + lag[i]`` simulated seconds.
        """
        prepared = self._select(step)._look_up(step)
        seconds = prepared.costs.scale_durations(self._compute.slowness_at_step(number))
        FlowReplay(prepared.detached.graph, self.network, self.planner, seconds, np.array(lag), clock, watch).run()

    def _has_independent_replicas(self, prepared: _PreparedStep) -> bool:
        if self._exact or not self.is_stationary or prepared.detached.transfers:
            return False
        if prepared not in self._independent:
            graph = prepared.costs.graph
            self._independent[prepared] = are_replicas_independent(graph, self._times, self._replica_size)
        return self._independent[prepared]

    def _look_up(self, step: StepOps) -> _PreparedStep:
        return self._recent.get(step, self._prepare)

    def _prepare(self, step: StepOps) -> _PreparedStep:
        known = self._shared.graphs.get_known(self._overlap)
        graph = known.get(step)
        if graph is None:
            graph = self._overlap.graph(step)
            # A step whose payloads differ between process groups seldom recurs within a run, so it is cached only if
            # simulators of other networks will reuse it.
            if has_unequal_groups(step) and not self._is_shared:
                return self._time_graph(step, graph)
            known[step] = graph
        if graph not in self._prepared:
            self._prepared[graph] = self._time_graph(step, graph)
        return self._prepared[graph]

    def _time_graph(self, step: StepOps, graph: StepGraph) -> _PreparedStep:
        costs = time_tasks(step, graph, self._compute, self._contention, skips=True)
        return _PreparedStep(time_groups(costs, self.planner.groups, self._compute, self._contention), self.planner)

    def _compute_timing(
        self,
        prepared: _PreparedStep,
        lag: Floats,
        slowness: tuple[float, ...],
        clock: float,
        in_flight: tuple[InFlight, ...],
    ) -> StepTiming:
        seconds = prepared.costs.scale_durations(slowness)
        kernels = prepared.costs.kernel_seconds
        if in_flight or prepared.detached.transfers:
            simulate = self._replay if self._exact else self._run
            result = simulate_with_background(prepared.detached, seconds, lag, clock, in_flight, simulate)
            timing = summarize_times(
                prepared.detached.graph, result.times, kernels, result.earlier_begin, result.earlier_end
            )
            return replace(timing, in_flight=result.in_flight)
        graph = prepared.costs.graph
        times = None if self._exact else self._evaluate_step(graph, seconds, lag, clock)
        times = times or self._replay(graph, seconds, lag, clock)
        return summarize_times(graph, times, kernels, times.begin[:0], times.end[:0])

    def _evaluate_step(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes | None:
        """Try to compute each task's start and end without an event simulation of the whole step; None if that fails.

        ``seconds`` [tasks, workers] holds the task durations. Worker i starts at ``clock + lag[i]`` simulated seconds.
        """
        times = self._evaluate_closed_form(graph, seconds, lag, clock)
        return times or simulate_sections(split_at_barriers(graph), seconds, lag, partial(self._run, clock=clock))

    def _run(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes:
        return self._evaluate_closed_form(graph, seconds, lag, clock) or self._replay(graph, seconds, lag, clock)

    def _evaluate_closed_form(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes | None:
        if graph.is_unequal:
            return None
        return ClosedFormEvaluator(graph, self._times, seconds, lag, clock).run()

    def _replay(self, graph: StepGraph, seconds: Floats, lag: Floats, clock: float) -> TaskTimes:
        return FlowReplay(graph, self.network, self.planner, seconds, lag, clock, use_symmetry=not self._exact).run()


class _ConditionSample:
    """A few draws from a run's stragglers and link rates, on which all numbers of buckets are compared.

    Args:
        build: returns a simulator for a network and the argument ``compute``.
    """

    def __init__(self, build: Callable[..., StepSimulator], network: Network, compute: ComputeModel) -> None:
        self._build = build
        self._network = network
        self._compute = compute
        self._calm = replace(compute, stragglers=None)
        self._by_span: dict[float, list[tuple[StepSimulator, int]]] = {}

    def estimate_seconds(self, step: StepOps, buckets: int) -> float:
        """Return the mean seconds of a step that runs alone."""
        nominal = self._nominal._time_alone(step, buckets)
        # A slow phase of the links holds fewer steps.
        drawn = self._draw_links(step) if nominal else []
        pace = math.fsum(times / simulator._time_alone(step, buckets) for simulator, times in drawn)
        seconds = sum(times for _, times in drawn) / pace if drawn else nominal
        slowed, weights = self._stragglers
        delays = (weight * (slowed._time_alone(step, buckets, n) - nominal) for n, weight in enumerate(weights))
        return seconds + math.fsum(delays)

    @cached_property
    def _nominal(self) -> StepSimulator:
        return self._build(self._network.nominal, compute=self._calm)

    @cached_property
    def _stragglers(self) -> tuple[StepSimulator, list[float]]:
        """A simulator whose step n, from 0, is the n-th drawn one, and the weight of each."""
        compute = self._compute
        count = max(1, min(_DRAWS, _DRAWN_WORKERS // self._network.workers))
        drawn = compute.sample_stragglers(count) if compute.stragglers and compute.sample_stragglers else ()
        slowed = self._build(self._network.nominal, compute=replace(compute, stragglers=lambda n: drawn[n][0]))
        return slowed, [weight for _, weight in drawn]

    def _draw_links(self, step: StepOps) -> list[tuple[StepSimulator, int]]:
        """Return simulators with the mean rates of spans about as long as the step, and how often each occurs."""
        span = math.ldexp(1.0, math.frexp(self._nominal._time_alone(step, 1))[1])
        if span not in self._by_span:
            networks = self._network.draw_constant_rates(_DRAWS, span)
            self._by_span[span] = [(self._build(network, compute=self._calm), times) for network, times in networks]
        return self._by_span[span]


def summarize_times(
    graph: StepGraph, times: TaskTimes, kernels: Floats, earlier_begin: Floats, earlier_end: Floats
) -> StepTiming:
    """Return a step's duration, compute time and compute/communication overlap, given its operations' ``times``.

    Args:
        kernels: the seconds that each worker's device spends in communication kernels; excluded from compute time.
        earlier_begin, earlier_end: times of the non-blocking collectives from earlier steps; shape [tasks, workers].
    """
    begin_times = times.begin
    end_times = times.end
    finish = times.finish
    if all(map(is_uniform, (begin_times, end_times, earlier_begin, earlier_end))):  # one worker represents all
        begin_times = begin_times[:, :1]
        end_times = end_times[:, :1]
        earlier_begin = earlier_begin[:, :1]
        earlier_end = earlier_end[:, :1]
    duration = float(finish.max())
    advance = float(finish.min())
    computes = graph.computes
    communicates = graph.communicates
    busy = _busy_seconds(begin_times[computes], end_times[computes])
    communicating, either = (
        _busy_seconds(np.vstack([earlier_begin, begin_times[rows]]), np.vstack([earlier_end, end_times[rows]]))
        for rows in (communicates, computes | communicates)
    )
    # A device runs one task at a time, so the time of collective kernels can simply be subtracted.
    busy = np.broadcast_to(busy - kernels, finish.shape)
    hidden = busy + communicating - either
    return StepTiming(
        duration=duration,
        finish=tuple(finish.tolist()),
        advance=advance,
        lag_after=tuple(_round_lag(end - advance, duration) for end in finish.tolist()),
        compute_seconds=fmean(busy.tolist()),
        hidden_comm_seconds=fmean(np.where(hidden > TIME_RTOL * duration, hidden, 0.0).tolist()),
        graph=graph,
        begin=times.begin,
        end=times.end,
        work=times.work,
    )


def delay_workers(timing: StepTiming, delays: Floats) -> StepTiming:
    """Return ``timing`` with each worker's times shifted by ``delays``, in seconds; shape [workers]."""
    finish = tuple((np.array(timing.finish) + delays).tolist())
    duration = max(finish)
    advance = min(finish)
    lag = tuple(_round_lag(end - advance, duration) for end in finish)
    begin = timing.begin + delays
    end = timing.end + delays
    return replace(timing, duration=duration, finish=finish, advance=advance, lag_after=lag, begin=begin, end=end)


def _busy_seconds(begin: Floats, end: Floats) -> Floats:
    """Return the length of the union of intervals for each worker; input shapes are [intervals, workers]."""
    if not len(begin):
        return np.zeros(begin.shape[1])
    if begin.shape[1] == 1:
        return _union_length(begin, end)
    # Most workers usually have the same intervals as worker 0.
    differing = np.flatnonzero(((begin != begin[:, :1]) | (end != end[:, :1])).any(axis=0))
    seconds = np.full(begin.shape[1], _union_length(begin[:, :1], end[:, :1])[0])
    seconds[differing] = _union_length(begin[:, differing], end[:, differing])
    return seconds


def _union_length(begin: Floats, end: Floats) -> Floats:
    order = np.argsort(begin, axis=0, kind="stable")
    begin = np.take_along_axis(begin, order, 0)
    end = np.take_along_axis(end, order, 0)
    until = np.maximum.accumulate(end, axis=0)
    covered = np.vstack([np.full((1, begin.shape[1]), -np.inf), until[:-1]])
    busy: Floats = np.maximum(0.0, end - np.maximum(begin, covered)).sum(axis=0)
    return busy


def _round_lag(lag: float, duration: float) -> float:
    """Round ``lag``, a worker's delay behind the fastest worker, to a multiple of about ``1e-13 * duration``.

    Otherwise the last bits would change from step to step, and the cache of step times would never hit.
    """
    grid = math.ldexp(1.0, math.frexp(duration)[1] - 44)
    return round(lag / grid) * grid if grid else lag  # the grid underflows to zero for tiny durations
