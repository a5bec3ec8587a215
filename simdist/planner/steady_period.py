"""The steps of a plan without ``steps``: one steady period of the whole method, and the start-up before it."""

from __future__ import annotations

import math
from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from simdist.machine.limits import PLANNED_WORKER_PASS_LIMIT, TRACED_STEP_LIMIT
from simdist.planner.step_patterns import (
    CUSTOM_CHECKED_STEPS,
    MAX_CUSTOM_PHASES,
    MethodPattern,
    combine_patterns,
    list_method_patterns,
)
from simdist.planner.step_skipping import StepSkipper
from simdist.planner.steps import StepEstimates
from simdist.program.step_pattern import StepPattern
from simdist.scenario import Scenario
from simdist.schedules import Job, Schedule
from simdist.settings import is_built_in

#: Returns the job of a run of so many steps, and a function that records this run.
RunFactory = Callable[[int], tuple[Job, Callable[[StepSkipper | None], StepEstimates]]]

#: Stands for a run of unknown length. A start-up or ending that grows with the run has no steady period beside it.
_LONG_RUN = 10**12
#: If steps of one kind turn out to differ, a run of up to so many steps is traced in full.
_MAX_FULL_TRACE = 256
#: A longer one is sampled in this many parts.
_SAMPLED_PARTS = 32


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


class SteadyPeriodPlanner:
    """Chooses and records the steps of a scenario whose ``steps`` the user has not set.

    Args:
        job: the job of ``scenario``.
        observed: the patterns that users' classes were seen to follow in earlier plans, by method and parameters.
    """

    def __init__(self, scenario: Scenario, job: Job, make_run: RunFactory, observed: dict[str, StepPattern]) -> None:
        self._observed = observed
        self._shapes = [param.shape for unit in job.task.units for param in unit.params]
        self._scenario = scenario
        self._make_run = make_run
        schedule = scenario.schedule
        self._declared = schedule.find_step_pattern(scenario.mesh.shape, _LONG_RUN)
        self._rounds = self._declared
        if schedule.drains or max(self._declared.startup, self._declared.ending) > _LONG_RUN // 1000:
            # The schedule's own planned steps stand for its start-up and ending.
            self._rounds = StepPattern(schedule.cycle_on(scenario.mesh.shape))
        self._patterns = [MethodPattern(schedule, self._rounds), *list_method_patterns(scenario, job, self._rounds)]
        self._least_steps = schedule.count_planned_steps(scenario.mesh.shape, scenario.accumulate)

    def record(self) -> StepEstimates:
        """Return the steady period, with the start-up and with the most that a worker holds in either.

        Raises:
            InputError: if the start-up or the period is too long.
        """
        notes = self._check_custom_patterns()
        first, length = self._locate_period()
        last = first + length + combine_patterns(self._patterns).ending
        if first and self._scenario.schedule.drains:
            last += self._declared.ending
        if last == self._least_steps and all(one.pattern == StepPattern() for one in self._patterns[1:]):
            estimates = self._make_run(last)[1](None)
            return estimates._replace(notes=(*estimates.notes, *notes))
        if not self._scenario.lockstep:
            passes = self._scenario.workers * length * self._scenario.accumulate
            PLANNED_WORKER_PASS_LIMIT.check(passes, "mesh, steps")
        estimates, sources, keys, is_sampled = self._trace(last, self._patterns)
        # The start-up is cut into parts as long as the period, so that equal parts are simulated once.
        parts = [slice(*ends) for ends in pairwise(sorted({0, *range(first, 0, -length)}))]
        while parts and keys[parts[-1]] == keys[first + length - (parts[-1].stop - parts[-1].start) : first + length]:
            parts.pop()
        recording = estimates.recording
        groups = (list(equal) for _, equal in groupby(parts, key=keys.__getitem__))
        startup = tuple((recording.select(sources[equal[0]]), len(equal)) for equal in groups)
        if is_sampled:
            notes.append(f"the method's first {last:,} steps keep changing, so they are estimated from a sample")
        steady = recording.select(sources[first : first + length])
        return StepEstimates(steady, estimates.held, (*estimates.notes, *notes), startup)

    def _locate_period(self) -> tuple[int, int]:
        """Return the number of steps before the planned period, which starts with a round, and its length."""
        pattern = combine_patterns(self._patterns)
        rounds = self._rounds
        first = pattern.startup + (rounds.startup - pattern.startup) % rounds.period
        if first == 0 and pattern.period == rounds.period:
            return 0, self._least_steps
        return first, math.ceil(self._least_steps / pattern.period) * pattern.period

    def _check_custom_patterns(self) -> list[str]:
        """Trace a user's classes beyond what they declare, add the pattern that they follow, and return the notes."""
        custom = [one for one in self._patterns if not is_built_in(one.part)]
        notes = [
            f"{type(one.part).__name__} has a period of {one.pattern.period:,} steps, of which only the first and last "
            "are assumed to differ from the others; set steps to trace them all"
            for one in custom
            if one.pattern.period > MAX_CUSTOM_PHASES and one.part is not self._scenario.schedule
        ]
        first, length = self._locate_period()
        scenario = self._scenario
        is_regular = self._declared == self._rounds and not combine_patterns(self._patterns).random
        # Only a first step that differs needs no declaration, so a class that declares anything needs one more period.
        checked = max((0 if one.pattern.startup else length for one in custom), default=0)
        undeclared = [one for one in custom if one.pattern == StepPattern()]
        if undeclared:
            checked = max(checked, CUSTOM_CHECKED_STEPS)
        if not scenario.lockstep:
            checked = min(checked, PLANNED_WORKER_PASS_LIMIT.maximum // (scenario.workers * scenario.accumulate) - 2)
        if checked < length or not is_regular:
            return notes
        steps = first + length + checked
        # A search plans one method in many layouts. Only an axis without peers could hide a difference between steps.
        axes = [size > 1 for size in scenario.mesh.shape.sizes]
        key = repr((self._patterns, scenario.compression, self._shapes, axes, steps))
        if key not in self._observed:
            watched = StepPattern(startup=CUSTOM_CHECKED_STEPS)
            patterns = [one._replace(pattern=watched) if one in undeclared else one for one in self._patterns]
            # The last step of a run may always differ.
            trace = self._trace(steps + 1 + self._rounds.ending, patterns)
            self._observed[key] = fit_pattern(trace.keys[:steps], first, length)
        found = self._observed[key]
        if found == StepPattern(length, first):
            return notes
        self._patterns.append(MethodPattern(custom[0].part, found))
        if undeclared or found.period > length or found.startup > 1:
            names = " and ".join(type(one.part).__name__ for one in custom)
            notes.append(
                f"the first {steps:,} steps of {names} follow StepPattern(period={found.period}, startup="
                f"{found.startup}), which the plan assumes for the whole run; declare the class's step pattern "
                "(docs/plan_details.md)"
            )
        return notes

    def _trace(self, steps: int, patterns: Sequence[MethodPattern]) -> _Trace:
        """Record the first ``steps`` steps, of which only a few of each kind are executed."""
        schedule = self._scenario.schedule
        TRACED_STEP_LIMIT.check(steps, f"schedule {schedule.name!r} with {self._scenario.optimizer.name!r}")
        job, record = self._make_run(steps)
        numbers = range(1, steps + 1)
        # Steps cannot be left out if a worker's state holds the messages of others.
        if not schedule.resumable or (schedule.drains and not self._scenario.lockstep):
            return _trace_kinds(record, numbers)
        has_kinds = type(schedule).kind is not Schedule.kind
        parts = [one for one in patterns[has_kinds:] if one.pattern != StepPattern()]
        ending = steps - combine_patterns(patterns).ending
        known: dict[Hashable, int] = {}
        kinds = []
        for step in numbers:
            own = has_kinds and schedule.kind(step), job.updates_average(step), step >= ending and step
            kinds.append(known.setdefault((own, *(one.find_phase(step) for one in parts)), len(known)))
        built_in = all(is_built_in(one.part) for one in patterns)
        trace = _trace_kinds(record, kinds, built_in)
        if trace.is_sampled and steps > _MAX_FULL_TRACE:
            finer = [(kind, index * _SAMPLED_PARTS // steps) for index, kind in enumerate(kinds)]
            return _trace_kinds(record, finer, built_in)
        return _trace_kinds(record, numbers) if trace.is_sampled else trace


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
