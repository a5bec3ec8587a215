"""The steps of a plan without ``steps``: one steady period of the whole method, and the start-up before it."""

from __future__ import annotations

import math
from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.machine.limits import PLANNED_WORKER_PASS_LIMIT, TRACED_STEP_LIMIT
from simdist._src.base.settings import is_built_in
from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp, StepOps
from simdist._src.extras.planner.step_patterns import (
    CUSTOM_CHECKED_STEPS,
    MAX_CUSTOM_PHASES,
    MethodPattern,
    combine_patterns,
    knows_kinds,
    list_custom_methods,
    list_method_patterns,
)
from simdist._src.extras.planner.step_skipping import StepSkipper
from simdist._src.extras.planner.steps import StepEstimates
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import Job, Schedule
from simdist._src.worker.program.run_length import follows_progress
from simdist._src.worker.program.step_pattern import StepPattern

#: Returns the job of a run of so many steps, and a function that records this run.
RunFactory = Callable[[int], tuple[Job, Callable[[StepSkipper | None], StepEstimates]]]

#: Stands for a run of unknown length. A start-up or ending that grows with the run has no steady period beside it.
_LONG_RUN = 10**12
#: If steps of one kind turn out to differ, a run of up to so many steps is traced in full.
_MAX_FULL_TRACE = 256
#: A longer one is sampled in this many parts.
_SAMPLED_PARTS = 32
#: A user's classes are traced for at least so many periods, and for up to four times as many until a pattern repeats.
_CHECKED_PERIODS = 4
#: The calls for which a class without a declaration is traced if it is called once per round.
_CHECKED_ROUNDS = 24
#: Such a class is also sampled around these steps, which most round intervals divide, and at its integer settings.
_PROBED_STEPS = (2048, 6000)
_MAX_PROBED_STEP = 100_000
#: The length of the run that is traced if the optimizer follows a run's progress.
_PROGRESS_STEPS = 50


class UndeclaredPatternError(InputError):
    """A user's class whose messages change later than a plan traces it."""


class _Trace(NamedTuple):
    """A dry run of the first steps.

    Attributes:
        sources: for each step, the executed step whose operations it has.
        keys: for each step, a key that is equal for equal operations.
        is_sampled: whether some skipped steps may differ from their sources.
    """

    estimates: StepEstimates
    sources: list[int]
    keys: list[Hashable]
    is_sampled: bool


class Observation(NamedTuple):
    """The pattern that a user's classes were seen to follow, and for each traced step a number for its operations."""

    pattern: StepPattern
    keys: list[int]

    def predict(self, step: int) -> int:
        """Return the number of the operations that any step, from 1, has under the pattern."""
        startup = self.pattern.startup
        return self.keys[step - 1 if step <= startup else startup + (step - 1 - startup) % self.pattern.period]


class SteadyPeriodPlanner:
    """Chooses and records the steps of a scenario whose ``steps`` the user has not set.

    Args:
        job: the job of ``scenario``.
        observed: the patterns that users' classes were seen to follow in earlier plans, by method and parameters.
    """

    def __init__(self, scenario: Scenario, job: Job, make_run: RunFactory, observed: dict[str, Observation]) -> None:
        self._observed = observed
        self._shapes = [param.shape for unit in job.task.units for param in unit.params]
        self._scenario = scenario
        self._make_run = make_run
        schedule = scenario.schedule
        self._declared = schedule.find_step_pattern(scenario.mesh.shape, _LONG_RUN)
        self._rounds = self._declared
        self._is_endless = max(self._declared.startup, self._declared.ending) > _LONG_RUN // 1000
        self._observation: Observation | None = None
        if schedule.drains or self._is_endless:
            self._rounds = StepPattern(schedule.cycle_on(scenario.mesh.shape))
        self._patterns = [MethodPattern(schedule, self._rounds), *list_method_patterns(scenario, job, self._rounds)]
        # A user's class within a built-in one, such as an auxiliary optimizer, has no entry of its own yet.
        listed = {type(entry.part) for entry in self._patterns}
        inner = [part for part in list_custom_methods(scenario) if type(part) not in listed]
        self._patterns += [MethodPattern(part, getattr(part, "step_pattern", StepPattern())) for part in inner]
        self._custom = [entry for entry in self._patterns if not is_built_in(entry.part)]
        self._least_steps = schedule.count_planned_steps(scenario.mesh.shape, scenario.accumulate)

    def record(self) -> StepEstimates:
        """Return the steady period, with the start-up and with the most that a worker holds in either.

        Raises:
            InputError: if the start-up or the period is too long, or a user's class needs to declare them.
        """
        if follows_progress(self._scenario.optimizer.unwrap()):
            return self._sample_progress()
        notes = self._check_custom_patterns()
        first, length = self._locate_period()
        skipped = self._skip_filling(first, length)
        ending = combine_patterns(self._patterns).ending if self._is_endless else self._count_ending()
        last = skipped + length + ending
        # The steps of a built-in schedule without a period are only a sample, and leave nothing in flight.
        is_sample = (self._is_endless or self._declared.random) and is_built_in(self._scenario.schedule)
        if last == self._least_steps and all(entry.pattern == StepPattern() for entry in self._patterns[1:]):
            estimates = self._make_run(last)[1](None)
            recording = estimates.recording if is_sample else estimates.recording.select_cycle(range(1, last + 1))
            return estimates._replace(recording=recording, notes=(*estimates.notes, *notes))
        if not self._scenario.lockstep:
            passes = self._scenario.workers * length * self._scenario.accumulate
            PLANNED_WORKER_PASS_LIMIT.check(passes, "mesh, steps")
        estimates, sources, keys, is_sampled = self._trace(last, self._patterns, self._observation)
        # The start-up is cut into parts as long as the period, so that equal parts are simulated once.
        parts = [slice(*ends) for ends in pairwise(sorted({0, *range(first, 0, -length)}))]
        while parts and keys[parts[-1]] == keys[first + length - (parts[-1].stop - parts[-1].start) : first + length]:
            parts.pop()
        recording = estimates.recording
        groups = (list(equal) for _, equal in groupby(parts, key=keys.__getitem__))
        startup = tuple(
            ((recording.select if len(equal) == 1 else recording.select_cycle)(sources[equal[0]]), len(equal))
            for equal in groups
        )
        if is_sampled:
            notes.append(f"the method's first {last:,} steps keep changing, so they are estimated from a sample")
        steady = (recording.select if is_sample else recording.select_cycle)(sources[skipped : skipped + length])
        return StepEstimates(steady, estimates.held, (*estimates.notes, *notes), startup)

    def _sample_progress(self) -> StepEstimates:
        """Return a short run, whose mean step stands for that of any length, since both pass through all progress."""
        name = type(self._scenario.optimizer.unwrap()).__name__
        pattern = combine_patterns(self._patterns)
        if pattern.startup > self._scenario.steps:
            raise InputError(
                f"steps: got none for {name}, which follows the run's progress and has a start-up of "
                f"{pattern.startup:,} steps; expected the run's length, as in --set steps=10000"
            )
        steps = math.ceil(max(_PROGRESS_STEPS, self._least_steps) / pattern.period) * pattern.period
        estimates = self._make_run(steps)[1](None)
        note = f"{name} follows the run's progress, so a step is the mean of a whole run of {steps:,} steps"
        return estimates._replace(notes=(*estimates.notes, note))

    def _locate_period(self) -> tuple[int, int]:
        """Return the number of steps before the planned period, which starts with a round, and its length."""
        pattern = combine_patterns(self._patterns)
        if not self._is_endless:
            pattern = pattern.combine(StepPattern(self._declared.period))
        rounds = self._rounds
        first = pattern.startup + (rounds.startup - pattern.startup) % rounds.period
        if first == 0 and pattern.period == rounds.period:
            return 0, self._least_steps
        return first, math.ceil(self._least_steps / pattern.period) * pattern.period

    def _skip_filling(self, first: int, length: int) -> int:
        """Return the steps before the first period after ``first`` in which a draining schedule has filled up."""
        if self._is_endless or not self._scenario.schedule.drains:
            return first
        return first + length * math.ceil(max(0, self._declared.startup - first) / length)

    def _count_ending(self) -> int:
        """Return how many steps must follow the traced ones. A user's class may treat a run's last one differently."""
        return max(combine_patterns(self._patterns).ending, self._declared.ending) + bool(self._custom)

    def _check_custom_patterns(self) -> list[str]:
        """Trace a user's classes beyond what they declare, add the pattern that they follow, and return the notes."""
        custom = self._custom
        notes = [
            f"{type(entry.part).__name__} has a period of {entry.pattern.period:,} steps, of which only the first "
            "and last are assumed to differ from the others; set steps to trace them all"
            for entry in custom
            if entry.pattern.period > MAX_CUSTOM_PHASES and entry.part is not self._scenario.schedule
        ]
        if not custom or self._is_endless or self._declared.random or combine_patterns(self._patterns).random:
            return notes
        first, length = self._locate_period()
        first = self._skip_filling(first, length)
        if self._count_affordable_steps() < 2 * length:
            return notes
        # A search plans one method in many layouts. Only an axis without peers could hide a difference between steps.
        axes = [size > 1 for size in self._scenario.mesh.shape.sizes]
        key = repr((self._patterns, self._scenario.compression, self._shapes, axes))
        if key not in self._observed:
            self._observed[key] = self._observe(first, length)
        self._observation = self._observed[key]
        found = self._observation.pattern
        if found == StepPattern(length, first):
            return notes
        self._patterns.append(MethodPattern(custom[0].part, found))
        if any(entry.pattern == StepPattern() for entry in custom) or found.period > length or found.startup > 1:
            notes.append(
                f"the first {len(self._observation.keys):,} steps of {self._name_custom_classes()} follow "
                f"StepPattern(period={found.period}, startup={found.startup}), which the plan assumes for the whole "
                "run; declare the class's step pattern (docs/plan_details.md)"
            )
        return notes

    def _name_custom_classes(self) -> str:
        return " and ".join(dict.fromkeys(type(entry.part).__name__ for entry in self._custom))

    def _count_affordable_steps(self) -> int:
        scenario = self._scenario
        if scenario.lockstep:
            return TRACED_STEP_LIMIT.maximum // 2
        return PLANNED_WORKER_PASS_LIMIT.maximum // (scenario.workers * scenario.accumulate) - 2

    def _observe(self, first: int, length: int) -> Observation:
        """Return the pattern of the first steps, given the declared start-up and period."""
        schedule = self._scenario.schedule
        watched = [entry for entry in self._custom if entry.pattern == StepPattern() and entry.part is not schedule]
        checked = max([length, *(max(CUSTOM_CHECKED_STEPS, _CHECKED_ROUNDS * entry.every) for entry in watched)])
        distinct = StepPattern(startup=CUSTOM_CHECKED_STEPS)
        patterns = [entry._replace(pattern=distinct) if entry in watched else entry for entry in self._patterns]
        if not is_built_in(schedule):  # its cycle does not say whether all rounds are alike
            checked = max(checked, CUSTOM_CHECKED_STEPS, (_CHECKED_PERIODS - 1) * length)
            patterns += [MethodPattern(schedule, distinct), MethodPattern(schedule, distinct, self._rounds.period)]
        while True:
            steps = first + min(length + checked, self._count_affordable_steps())
            trace = self._trace(steps + self._count_ending(), patterns)
            keys = _number_keys(trace.keys[:steps])
            found = fit_pattern(keys, first, length)
            is_repeated = found.startup + 2 * found.period <= steps
            if is_repeated or checked >= 4 * (_CHECKED_PERIODS - 1) * length:
                break
            checked *= 2
        observation = Observation(found, keys)
        if is_repeated and (watched or not is_built_in(schedule)) and self._can_skip():
            self._probe_later_steps(observation)
        return observation

    def _probe_later_steps(self, observation: Observation) -> None:
        """Raise InputError if a sample of steps after the observed ones sends other bytes than their pattern gives."""
        seen = len(observation.keys)
        settings = [
            (value, entry) for entry in self._custom for value in vars(entry.part).values() if type(value) is int
        ]
        marks = {*_PROBED_STEPS, *(value * unit for value, entry in settings for unit in (1, entry.every))}
        limit = min(_MAX_PROBED_STEP, self._count_affordable_steps())
        rounds = self._rounds.period
        near = {mark + offset for mark in marks for offset in (0, 1, -mark % rounds, -mark % rounds + rounds)}
        probed = {step for step in near if seen < step <= limit}
        if not probed:
            return
        steps = max(probed) + self._count_ending()
        job, record = self._make_run(steps)
        found = MethodPattern(self._custom[0].part, observation.pattern)
        kinds = self._list_kinds(job, [*self._patterns, found], observation)
        kinds = [-step if step in probed else kind for step, kind in enumerate(kinds, 1)]
        skipper = StepSkipper(kinds, reads_only_counters=True, budget=seen + 4 * len(set(kinds)))
        try:
            recording = record(skipper).recording
        except SimdistError:  # a class need not work for so many steps, or with some of them left out
            return
        if skipper.is_cut_short or not skipper.is_consistent:
            return
        ops = recording.busiest_ops
        early = {observation.predict(step): step for step in range(seen, 0, -1) if step not in skipper.skipped}
        for step in sorted(probed):
            alike = early[observation.predict(step)]
            if (sent := _count_payload(ops[step - 1])) != (expected := _count_payload(ops[alike - 1])):
                raise UndeclaredPatternError(
                    f"{self._name_custom_classes()}: got payloads of {sent:,} bytes in step {step:,}, but of "
                    f"{expected:,} in step {alike:,}, and the first {seen:,} steps do not show when they change; "
                    "expected a declared StepPattern(period=..., startup=...): return it from `step_pattern`, or in a "
                    "schedule from `find_step_pattern`, or set steps to plan exactly that many"
                )

    def _can_skip(self) -> bool:
        """Return whether steps can be left out, which they cannot if a worker's state holds the messages of others."""
        schedule = self._scenario.schedule
        return schedule.resumable and (self._scenario.lockstep or (is_built_in(schedule) and not schedule.drains))

    def _list_kinds(self, job: Job, patterns: Sequence[MethodPattern], observation: Observation | None) -> list[int]:
        """Return a number for each step of a job that is equal for steps which are expected to be alike."""
        schedule = self._scenario.schedule
        # An inherited ``kind`` holds only together with what was observed.
        has_kinds = knows_kinds(schedule) or (observation is not None and type(schedule).kind is not Schedule.kind)
        parts = [entry for entry in patterns[has_kinds:] if entry.pattern != StepPattern()]
        ending = job.steps - (combine_patterns(patterns).ending if self._is_endless else self._count_ending())

        def describe(step: int) -> Hashable:
            own = has_kinds and schedule.kind(step), job.updates_average(step), step >= ending and step
            return own, observation and observation.predict(step), *(pattern.find_phase(step) for pattern in parts)

        return _number_keys(map(describe, range(1, job.steps + 1)))

    def _trace(self, steps: int, patterns: Sequence[MethodPattern], observation: Observation | None = None) -> _Trace:
        """Record the first ``steps`` steps, of which only a few of each kind are executed."""
        schedule = self._scenario.schedule
        TRACED_STEP_LIMIT.check(steps, f"schedule {schedule.name!r} with {self._scenario.optimizer.name!r}")
        job, record = self._make_run(steps)
        numbers = range(1, steps + 1)
        if not self._can_skip():
            return _trace_kinds(record, numbers)
        kinds = self._list_kinds(job, patterns, observation)
        built_in = all(is_built_in(entry.part) for entry in patterns)
        trace = _trace_kinds(record, kinds, built_in)
        # A skipped step may be the one in which a user's counter starts again.
        compared = min(steps - self._count_ending(), len(observation.keys)) if observation else 0
        if observation and not trace.is_sampled and _number_keys(trace.keys[:compared]) != observation.keys[:compared]:
            return _trace_kinds(record, numbers)
        if trace.is_sampled and steps > _MAX_FULL_TRACE:
            finer = [(kind, index * _SAMPLED_PARTS // steps) for index, kind in enumerate(kinds)]
            return _trace_kinds(record, finer, built_in)
        return _trace_kinds(record, numbers) if trace.is_sampled else trace


def _number_keys(keys: Iterable[Hashable]) -> list[int]:
    known: dict[Hashable, int] = {}
    return [known.setdefault(key, len(known)) for key in keys]


def _count_payload(ops: StepOps) -> int:
    return sum(op.payload_bytes for wave in ops for op in wave if isinstance(op, CollectiveOp | SendOp))


def _trace_kinds(
    record: Callable[[StepSkipper], StepEstimates], kinds: Sequence[Hashable], reads_only_counters: bool = False
) -> _Trace:
    """Record a run, and let each skipped step have the operations of the nearest executed step of its kind."""
    skipper = StepSkipper(kinds, reads_only_counters)
    estimates = record(skipper)
    if not skipper.is_consistent:
        return _trace_kinds(record, range(len(kinds)))
    keys = estimates.recording.identify_steps()
    skipped = skipper.skipped
    executed: dict[Hashable, list[int]] = defaultdict(list)
    for step, kind in enumerate(kinds, 1):
        if step not in skipped:
            executed[kind].append(step)
    sources = list(range(1, len(kinds) + 1))
    for step in skipped:
        others = executed[kinds[step - 1]]
        index = bisect(others, step)
        sources[step - 1] = min(others[index - 1 : index + 1], key=lambda other: abs(other - step))
    reused = {kinds[step - 1] for step in skipped}
    is_sampled = any(len({keys[step - 1] for step in executed[kind]}) > 1 for kind in reused)
    return _Trace(estimates, sources, [keys[source - 1] for source in sources], is_sampled)


def fit_pattern(keys: Sequence[Hashable], startup: int, period: int, repeated: int = 0) -> StepPattern:
    """Return the shortest start-up and period that ``keys`` follow, given a lower bound and a divisor.

    At least ``repeated`` keys must follow the first period, or else the pattern is random.

    >>> fit_pattern("xxabbabbab", startup=0, period=1)
    StepPattern(period=3, startup=2, ending=0, random=False)
    """
    patterns = []
    for length in range(period, len(keys) - startup + 1, period):
        differing = (index + 1 for index in range(startup, len(keys) - length) if keys[index] != keys[index + length])
        patterns.append(StepPattern(length, max(differing, default=startup)))
    shortest = min(patterns, key=lambda pattern: (pattern.startup + pattern.period, pattern.startup))
    return shortest if shortest.startup + shortest.period + repeated <= len(keys) else StepPattern(random=True)
