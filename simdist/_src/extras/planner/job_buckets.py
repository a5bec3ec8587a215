"""The number of buckets that a real job takes for a scenario with ``overlap.buckets: auto``."""

from __future__ import annotations

from simdist._src.extras.planner.dry_runs import SimulatorCache
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.taken_buckets import summarize_buckets
from simdist._src.runs.user_state import preserve_user_state


@preserve_user_state()
def plan_buckets(scenario: Scenario) -> int | None:
    """Return the number that the scenario's steps take after the start-up; None if it has no effect.

    Raises:
        InputError: if the scenario cannot be planned.
    """
    steady = vary_scenario(scenario, {"engine": {}, "lr_schedule": {}, "checkpoint": {}})
    simulators = SimulatorCache()
    _, steps = simulators.record(steady, simulators.get_task(steady))
    return summarize_buckets(simulators.replay(steps.recording, steady).buckets).get("buckets")
