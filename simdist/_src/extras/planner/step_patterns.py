"""Which steps of a scenario are alike, from the patterns that its schedule, optimizers and compressors declare."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import reduce
from typing import NamedTuple

from simdist._src.base.settings import is_built_in
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import iter_settings
from simdist._src.training.schedules import Job, Schedule
from simdist._src.worker.program.run_length import follows_progress
from simdist._src.worker.program.step_pattern import StepPattern

#: Steps after the cycle in which a user's class must follow its declared pattern.
CUSTOM_CHECKED_STEPS = 100
#: A user's class is traced in every step of a start-up or period up to this length.
MAX_CUSTOM_PHASES = 128


class MethodPattern(NamedTuple):
    """The pattern of one part of a method, in the part's own count of calls.

    Attributes:
        every: steps per call. Outer optimizers and their compressors are called once per synchronization.
        offset: steps before the first call's round.
    """

    part: object
    pattern: StepPattern
    every: int = 1
    offset: int = 0

    @property
    def in_steps(self) -> StepPattern:
        """The pattern in steps of the run."""
        period, startup, ending, random = self.pattern
        first = self.offset + startup * self.every if startup else 0
        return StepPattern(period * self.every, first, ending * self.every, random)

    def find_phase(self, step: int) -> Hashable:
        """Return a key that is equal for steps in which the part is expected to issue the same operations.

        In a long period, only the calls at its two ends are expected to differ from the others.
        """
        count = (step - 1 - self.offset) // self.every
        period = self.pattern.period
        startup = self.pattern.startup
        distinct = 1 if is_built_in(self.part) else MAX_CUSTOM_PHASES
        if count < 0 or count < min(startup, distinct) or self.pattern.random:
            return max(-1, count)
        position = count % period
        # A period may be counted from the first call, or from the end of the start-up.
        is_end = any((count - origin) % period in (0, period - 1) for origin in (0, startup))
        return count < startup, position if is_end or period <= distinct else None


def list_method_patterns(scenario: Scenario, job: Job, rounds: StepPattern) -> list[MethodPattern]:
    """Return the patterns of the optimizers, the compressors and the weight average, given the schedule's."""
    schedule = scenario.schedule
    outer = schedule.averages("replicas", job)
    patterns = [MethodPattern(job.rule, job.rule.step_pattern)]
    if follows_progress(job.rule):
        patterns.append(MethodPattern(job.rule, StepPattern(startup=job.steps)))
    if job.swa is not None:
        patterns.append(MethodPattern(job.swa, StepPattern(job.swa.every, job.swa.start)))
    if job.compressions.shards is not None:
        patterns += [MethodPattern(part, part.step_pattern) for part in job.compressions.shards.list_compressors()]
    has_rounds = schedule.sends_changes or schedule.differs or not is_built_in(schedule)
    calls = (rounds.period, rounds.startup) if has_rounds else (1, 0)
    if has_rounds and outer.rule is not job.rule:
        patterns.append(MethodPattern(outer.rule, outer.rule.step_pattern, *calls))
    if outer.compressions.replicas is not None:
        parts = outer.compressions.replicas.list_compressors()
        patterns += [MethodPattern(part, part.step_pattern, *calls) for part in parts]
    return patterns


def combine_patterns(patterns: Sequence[MethodPattern]) -> StepPattern:
    """Return the pattern of steps that contain the operations of all parts."""
    return reduce(StepPattern.combine, (entry.in_steps for entry in patterns))


def list_custom_methods(scenario: Scenario) -> list[object]:
    """Return the user's own schedule, optimizers and compressors in a scenario, also those within other methods."""
    parts = iter_settings([scenario.schedule, scenario.optimizer, scenario.compression])
    methods = (part for part in parts if isinstance(part, Schedule) or hasattr(part, "step_pattern"))
    return [part for part in methods if not is_built_in(part)]


def knows_kinds(schedule: Schedule) -> bool:
    """Return whether a schedule's ``kind`` was written for it. A user's subclass may differ in further steps."""
    owner = next(base for base in type(schedule).__mro__ if "kind" in vars(base))
    return owner is not Schedule and is_built_in(owner) == is_built_in(schedule)


def select_step_kind(scenario: Scenario) -> Callable[[int], Hashable]:
    """Return a function of the step that is equal for steps which issue the same operations from the same state.

    The schedule's ``kind`` cannot know what a user's other classes do with the number of the step.
    """
    schedule = scenario.schedule
    is_known = knows_kinds(schedule) and all(part is schedule for part in list_custom_methods(scenario))
    return schedule.kind if is_known else lambda step: step
