"""The recording and the replay of a run whose workers issue different operations."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from itertools import chain, zip_longest

import numpy as np

from simdist._src.base.errors import DeadlockError
from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ComputeOp,
    ReceiveOp,
    SendOp,
    SleepOp,
    StepOps,
    WaveOps,
    split_wave_stages,
)
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.reduced_clock import ReducedClock
from simdist._src.clock.timing.event.submissions import build_pattern_graphs
from simdist._src.clock.timing.event.types import Event, MeshGroups
from simdist._src.clock.timing.event.worker_roles import AsymmetryError, WorkerRoles
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.clock.timing.overlap.barriers import has_known_barriers
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.engines.event.periodic_replay import PeriodicReplay, Skip, restore_skipped, split_at_receives
from simdist._src.engines.event.step_replay import StepReplay, drop_diagnostics
from simdist._src.runs.replay.event_accounting import ReplayAccounting, build_ledger, is_transfer
from simdist._src.runs.replay.recording import ClockReplay, OpSpan, RecordedSteps, ReplayOptions, StepTimeline
from simdist._src.runs.replay.repeated_waves import sum_useful_seconds
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.runs.timing_builders import build_collectives, build_compute, build_timeline
from simdist._src.worker.program.mesh_shape import MeshShape, parse_axis

#: The sender, receiver and tag of messages.
_Channel = tuple[int | None, int, str | None]


class EventSteps(RecordedSteps):
    """Each worker's own operations."""

    lets_workers_drift = True

    def __init__(self, log: EventLog) -> None:
        self._log = log
        #: The waves without their diagnostics.
        self.waves = list(map(drop_diagnostics, log.waves))
        self._roles: dict[Hashable, WorkerRoles | None] = {}
        #: For a cycle, the recordings of so many periods.
        self._unrolled: dict[int, EventSteps] = {}

    @property
    def stored(self) -> EventLog:
        return self._log

    @property
    def is_cycle(self) -> bool:
        return self._log.in_flight is not None

    @cached_property
    def busiest(self) -> int:
        """The first of the workers that compute the most."""
        flops = [sum(op.flops for op in wave if isinstance(op, ComputeOp)) for wave in self._log.waves]
        totals = [sum(map(flops.__getitem__, issued)) for issued in self._log.wave_indices]
        return totals.index(max(totals))

    @cached_property
    def busiest_ops(self) -> list[StepOps]:
        stages = [split_wave_stages(wave) if wave else () for wave in self.waves]
        steps = [
            tuple(chain.from_iterable(map(stages.__getitem__, waves))) for waves in self._split_steps(self.busiest)
        ]
        count = self.count_steps()
        return steps[:count] + [()] * (count - len(steps))

    def count_steps(self) -> int:
        return max(sum(map(len, reports.values())) for reports in self._log.reports)

    def count_first_operations(self) -> int:
        _, waves = next(self._log.iter_steps(0))
        return sum(len(self._log.waves[wave]) for wave in waves)

    def identify_steps(self) -> Sequence[Hashable]:
        workers = [
            [tuple(filter(self.waves.__getitem__, waves)) for _, waves in self._log.iter_steps(worker)]
            for worker in range(len(self._log.wave_indices))
        ]
        return list(zip_longest(*workers))

    def repeat(self, repetition: Repetition) -> EventSteps:
        if not repetition.added_steps:
            return self
        steps = repetition.expand_items(range(1, self.count_steps() + 1))
        return EventSteps(self._join_steps(steps))

    def select(self, steps: Sequence[int]) -> EventSteps:
        log = self._join_steps(steps)
        # An asynchronous pipeline receives a message in a later step than the one that sends it.
        earlier = self._count_messages(range(1, steps[0]))
        earlier.update(self._log.in_flight)
        unreceived = earlier.copy()
        unreceived.update(self._count_messages(steps))
        if not +earlier and not +unreceived:
            return EventSteps(log)
        closed = EventLog(len(log.wave_indices))
        closed.ended = log.ended
        for worker in range(len(log.wave_indices)):
            for step, waves in log.iter_steps(worker):
                kept = [_drop_receives(log.waves[wave], worker, earlier) for wave in waves]
                if step == len(steps):
                    channels = (channel for channel in unreceived.elements() if channel[1] == worker)
                    kept += [(ReceiveOp(source, tag),) for source, _, tag in channels]
                closed.wave_indices[worker].extend(map(closed.intern_wave, filter(None, kept)))
                closed.add_reports(worker, [(step, {})])
        return EventSteps(closed)

    def select_cycle(self, steps: Sequence[int]) -> EventSteps:
        log = self._join_steps(steps)
        earlier = self._count_messages(range(1, steps[0]))
        added = self._count_messages(steps)
        if any(added.values()):
            # Tags that count the rounds would match nothing in the next period, so such messages match by their order.
            tags = {tag for counts in (earlier, added) for (_, _, tag), count in counts.items() if count}
            log = _erase_tags(log, tags)
            earlier = EventSteps(_erase_tags(self._log, tags))._count_messages(range(1, steps[0]))
            added = EventSteps(log)._count_messages(range(1, len(steps) + 1))
        if any(added.values()) or -earlier:  # as with random peers; each period then waits for its own messages
            log = self.select(steps).stored
            earlier.clear()
        log.in_flight = +earlier
        return EventSteps(log)

    def _count_messages(self, steps: Sequence[int], receive_weight: int = -1) -> Counter[_Channel]:
        """Return by channel the sends of these steps, plus ``receive_weight`` times their receives."""
        counts = Counter[_Channel]()
        for worker in range(len(self._log.wave_indices)):
            recorded = self._split_steps(worker)
            for wave, count in Counter(chain.from_iterable(recorded[step - 1] for step in steps)).items():
                for op in self.waves[wave]:
                    if isinstance(op, SendOp):
                        counts[worker, op.to, op.tag] += count
                    elif isinstance(op, ReceiveOp):
                        counts[op.source, worker, op.tag] += receive_weight * count
        return counts

    def _join_steps(self, steps: Sequence[int]) -> EventLog:
        """Return the log of these steps, followed by the waves after the last step."""
        log = self._log
        joined = EventLog(len(log.wave_indices))
        joined.waves = log.waves
        joined.ended = log.ended
        for worker, issued in enumerate(joined.wave_indices):
            *recorded, rest = self._split_steps(worker)
            for number, step in enumerate(steps, 1):
                issued.extend(recorded[step - 1])
                joined.add_reports(worker, [(number, {})])
            issued.extend(rest)
        return joined

    def sum_by_step(self, measure: Callable[[WaveOps], float], workers: Sequence[int]) -> Column:
        values = list(map(measure, self.waves))
        sums = np.zeros((self.count_steps(), len(workers)))
        for column, worker in enumerate(workers):
            own = [sum(map(values.__getitem__, waves)) for _, waves in self._log.iter_steps(worker)]
            sums[: len(own), column] = own
        return sums

    def sum_useful_seconds(self, model: ComputeModel, mesh: MeshShape) -> float:
        if mesh.stages == 1:
            return sum_useful_seconds(self.busiest_ops, model)
        by_stage = []
        for first in mesh.group("stages", 0):
            program = [tuple(map(self._log.waves.__getitem__, waves)) for _, waves in self._log.iter_steps(first)]
            by_stage.append(sum_useful_seconds(program, model, mesh.group("stage_workers", first)))
        return math.fsum(by_stage) / len(by_stage)

    def count_least_periods(self, mesh: MeshShape) -> int:
        if depth := self._depth:  # the slack of several workers adds up, so that bursts of messages can lie far apart
            return 4 * max(depth * min(depth, 4), math.ceil(mesh.stages / self.count_steps()))
        return 1 if mesh.stages == 1 else 2  # stages never end together

    @cached_property
    def _depth(self) -> int:
        """The periods for which a message is in flight. As many at the end of a replay differ, because they drain."""
        in_flight = self._log.in_flight or Counter()
        sends = self._count_messages(range(1, self.count_steps() + 1), receive_weight=0) if in_flight else {}
        return max((math.ceil(in_flight[key] / count) for key, count in sends.items() if count), default=0)

    def repeat_cycle(self, conditions: HasTimingConfig, options: ReplayOptions) -> Callable[[int], ClockReplay]:
        options = replace(options, shared=options.shared or SharedResults())
        return lambda periods: self._unroll(periods + max(self._depth, periods > 2)).simulate(conditions, options)

    def _unroll(self, periods: int) -> EventSteps:
        if periods not in self._unrolled:
            self._unrolled[periods] = self.select([*range(1, self.count_steps() + 1)] * periods)
        return self._unrolled[periods]

    def simulate(self, conditions: HasTimingConfig, options: ReplayOptions) -> EventReplay:
        if not options.shortcuts:
            return EventReplay(self, conditions, options, build_timeline(conditions, options.shared))
        try:
            return EventReplay(self, conditions, options, self.build_reduced_clock(conditions, options))
        except AsymmetryError, DeadlockError:  # the message of a deadlock names all waiting workers
            clock = self.build_reduced_clock(conditions, options, finds_symmetry=False)
            return EventReplay(self, conditions, options, clock)

    def build_reduced_clock(
        self, conditions: HasTimingConfig, options: ReplayOptions, finds_symmetry: bool = True
    ) -> ReducedClock:
        """Return the clock of a replay with shortcuts."""
        shared = options.shared or SharedResults()
        roles = self._find_roles(conditions, shared, options.last_step) if finds_symmetry else None
        return ReducedClock(
            conditions.network.network(conditions.workers),
            conditions.mesh.shape.sizes,
            build_collectives(conditions),
            build_compute(conditions),
            conditions.overlap,
            shared.graphs,
            roles,
        )

    def can_split(self, conditions: HasTimingConfig) -> bool:
        """Return whether :class:`PeriodicReplay` may split steps at their receives."""
        # Measured times describe whole steps, and handles and streams connect a step's parts.
        return has_known_barriers(conditions.overlap) and conditions.compute.profile is None and not self._has_sleeps

    def _split_steps(self, worker: int) -> list[Sequence[int]]:
        """Return the indices of the waves in each step of a worker, and then of those after its last step."""
        steps = [waves for _, waves in self._log.iter_steps(worker)]
        return [*steps, self._log.wave_indices[worker][sum(map(len, steps)) :]]

    @cached_property
    def _has_sleeps(self) -> bool:
        return any(isinstance(op, SleepOp) for wave in self.waves for op in wave)

    def _find_roles(
        self, conditions: HasTimingConfig, shared: SharedResults, last_step: int | None
    ) -> WorkerRoles | None:
        splits = self.can_split(conditions)

        def list_graphs(worker: int) -> Iterator[StepGraph]:
            """Yield the task graphs of a worker's steps, up to the one that it begins after ``last_step``."""
            steps = self._split_steps(worker)
            parts: dict[tuple[int, ...], StepOps] = {}
            for indices in dict.fromkeys(map(tuple, steps[: None if last_step is None else last_step + 1])):
                waves = tuple(filter(None, map(self.waves.__getitem__, indices)))
                parts |= {tuple(map(id, part)): part for part in (split_at_receives(waves) if splits else [waves])}
            for part in parts.values():
                yield from build_pattern_graphs(part, conditions.overlap, shared.graphs)

        key = conditions.mesh.shape, repr(conditions.overlap), splits, last_step
        if key not in self._roles:
            self._roles[key] = None
            with suppress(AsymmetryError):
                self._roles[key] = WorkerRoles(self._log, MeshGroups(conditions.mesh.shape.sizes), list_graphs)
        return self._roles[key]


class EventReplay(ClockReplay):
    """The times of workers that advance on their own clocks."""

    def __init__(
        self, recording: EventSteps, conditions: HasTimingConfig, options: ReplayOptions, clock: EventClock
    ) -> None:
        self.network = clock.network
        self._mesh = conditions.mesh.shape
        #: The worker of :attr:`timelines`, if any.
        self._followed = recording.busiest if options.follows else None
        self._skips: list[Skip] = []
        self._symmetry = None
        log = recording.stored
        accounting = ReplayAccounting(self._mesh, clock, options, self._followed)
        if isinstance(clock, ReducedClock):
            splits = recording.can_split(conditions)
            loop: StepReplay = PeriodicReplay(clock, accounting, log, accounting.events, splits, self._skips)
            self._symmetry = clock.symmetry
        else:
            loop = StepReplay(clock, accounting, log)
        try:
            loop.run(complete=True, until=accounting.has_finished)
        except DeadlockError:
            if not options.is_cut_off:  # otherwise the workers wait for one that has failed
                raise
        accounting.finish(options.trace)
        self.buckets = clock.buckets
        self._events = accounting.events
        self._step_ends = accounting.ends
        self._event_counts = accounting.event_counts
        self._rows = accounting.rows
        self.columns = {name: [row[name] for row in self._rows] for name in TIME_COLUMNS}
        self.work = len(self._rows) * recording.estimate_work(conditions.workers) if self._rows else 0

    def build_ledger(self, steps: range, origin: float) -> Ledger:
        events = [
            event for _, event in restore_skipped(self._events, self._skips, is_transfer) if event.step - 1 in steps
        ]
        if steps.start:
            events = [
                replace(event, step=event.step - steps.start, start=event.start - origin, end=event.end - origin)
                for event in events
            ]
        return build_ledger(self._mesh, events, self._symmetry)

    def list_ends(self) -> Column:
        ends = np.zeros((len(self._rows), self._mesh.workers + 1))
        ends[:, :-1] = [self._step_ends[row["step"]] for row in self._rows]
        latest = ends.max(axis=1).tolist()
        for _, event in restore_skipped(self._events, self._skips, is_transfer):
            if event.step <= len(latest):
                latest[event.step - 1] = max(latest[event.step - 1], event.end)
        ends[:, -1] = latest
        return ends

    @cached_property
    def timelines(self) -> list[StepTimeline]:
        worker = self._followed
        assert worker is not None, "the replay must follow a worker"
        starts = [0.0, *(self._step_ends[step][worker] for step in range(1, len(self._event_counts) + 1))]
        starts += [starts[-1]] * len(self._rows)  # the worker may have finished before the others
        spans: dict[int, list[OpSpan]] = defaultdict(list)

        def is_own(event: Event) -> bool:
            return isinstance(event.op, CollectiveOp | ComputeOp) and worker in event.members

        for index, event in restore_skipped(self._events, self._skips, is_own):
            step = bisect_right(self._event_counts, index)
            wave = event.places[event.members.index(worker)].wave
            spans[step].append(OpSpan(wave, event.op, event.start - starts[step], event.end - starts[step]))
        return [_build_timeline(spans[step], starts[step + 1] - starts[step]) for step in range(len(self._rows))]


def _erase_tags(log: EventLog, tags: Collection[str | None]) -> EventLog:
    """Return a log in which the messages with any of ``tags`` share one."""
    erased = copy(log)
    erased.waves = [
        tuple(
            replace(op, tag="in flight") if isinstance(op, SendOp | ReceiveOp) and op.tag in tags else op for op in wave
        )
        for wave in log.waves
    ]
    return erased


def _drop_receives(wave: WaveOps, worker: int, counts: Counter[_Channel]) -> WaveOps:
    """Return a wave without the receives that ``counts`` has for their channels, and take these from ``counts``."""
    kept = []
    for op in wave:
        if isinstance(op, ReceiveOp) and counts[op.source, worker, op.tag] > 0:
            counts[op.source, worker, op.tag] -= 1
        else:
            kept.append(op)
    return tuple(kept)


def _build_timeline(spans: list[OpSpan], seconds: float) -> StepTimeline:
    spans.sort(key=lambda span: span.wave)
    fused = {(op.axis, op.op, begin, end) for _, op, begin, end in spans if isinstance(op, CollectiveOp)}
    return StepTimeline(spans, 0.0, seconds, Counter(parse_axis(axis)[0] for axis, *_ in fused))
