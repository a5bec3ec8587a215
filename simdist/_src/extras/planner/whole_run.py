"""Plans of any length: a dry run covers the first steps, one cycle and the last steps, and the cycle is repeated."""

from __future__ import annotations

import math

from simdist._src.base.machine.limits import PLANNED_WORKER_PASS_LIMIT, RECORDED_STEP_LIMIT
from simdist._src.extras.planner.core import RunEstimate, build_planned_job, plan_task
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.step_patterns import (
    CUSTOM_CHECKED_STEPS,
    combine_patterns,
    list_custom_methods,
    list_method_patterns,
)
from simdist._src.models.workload import Task
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.worker.program.step_pattern import StepPattern

#: A sample of steps that do not repeat has at least this many steps and this many periods, if the mesh allows it.
_SAMPLE_STEPS = 240
_SAMPLE_PERIODS = 8


def plan_whole_run(scenario: Scenario, task: Task) -> tuple[RunEstimate, RepeatedSteps]:
    """Plan as few steps as determine all ``scenario.steps``, and return them with the way in which they repeat.

    Args:
        task: the scenario's model on the meta device.

    Raises:
        InputError: if the scenario cannot be planned, or too many of its steps differ.
    """
    job = build_planned_job(scenario, task, network_built=False)
    rounds = scenario.schedule.find_step_pattern(scenario.mesh.shape, job.steps)
    pattern = rounds.combine(combine_patterns(list_method_patterns(scenario, job, rounds)))
    checked = CUSTOM_CHECKED_STEPS if list_custom_methods(scenario) else 1
    while True:
        repetition = _choose_repetition(scenario, pattern, checked)
        steps = scenario.steps - repetition.added_steps
        RECORDED_STEP_LIMIT.check(steps, f"schedule {scenario.schedule.name!r} with {scenario.optimizer.name!r}")
        # Diagnostics take no simulated time, but have a period of their own.
        shortened = override(scenario, {"steps": steps, "diagnostics.every": 0})
        estimate = plan_task(shortened, task)
        keys = estimate.recorded_steps.identify_steps()[repetition.after : -1 - pattern.ending]
        if pattern.random or not repetition.added_steps or keys[: -repetition.period] == keys[repetition.period :]:
            break
        pattern = pattern._replace(random=True)
    # A schedule's notes on which steps a plan covers are wrong if the steps were only sampled.
    outdated = scenario.schedule.review_plan(job) if repetition.sampled else []
    notes = tuple(note for note in job.notes if note not in outdated)
    return replace_lazily(estimate, notes=notes), RepeatedSteps(estimate.recorded_steps, repetition)


def _choose_repetition(scenario: Scenario, pattern: StepPattern, checked: int) -> Repetition:
    """Return the repetition that leaves the fewest steps to record, among them ``checked`` repeated ones."""
    after = 1 + pattern.startup
    period = pattern.period
    if pattern.random:
        # The steps that are left over after the last whole sample are recorded too.
        affordable = PLANNED_WORKER_PASS_LIMIT.maximum // (3 * period * scenario.workers * scenario.accumulate)
        period *= max(1, min(affordable, max(_SAMPLE_PERIODS, math.ceil(_SAMPLE_STEPS / period))))
    repeats = (scenario.steps - after - checked - 1 - pattern.ending) // period
    return Repetition(after, period, repeats, pattern.random) if repeats > 1 else Repetition()
