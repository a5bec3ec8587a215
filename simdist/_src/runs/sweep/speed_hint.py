"""The line that names the options with which a sweep, tuning or study would finish minutes sooner."""

from __future__ import annotations

from collections.abc import Sequence

from simdist._src.base.machine.limits import count_cores, machine_memory
from simdist._src.engines.engine import peak_rss_bytes
from simdist._src.runs.builders import build_task, resolve_num_threads
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import (
    WORTHWHILE_SECONDS,
    can_stack,
    estimate_stacking_gain,
    get_stacking_option,
    is_stacking_worthwhile,
)
from simdist._src.runs.storage.grouping import group_by
from simdist._src.runs.user_state import preserve_user_state


def suggest_faster_options(scenarios: Sequence[Scenario], runs: int, seconds: float) -> str:
    """Return the note for runs that this process is about to train one at a time; empty if nothing saves minutes.

    Args:
        scenarios: the kinds of runs, of which this process has trained at least one, so that its memory is known.
        runs, seconds: the number of all runs, and their estimated wall time.
    """
    if seconds < WORTHWHILE_SECONDS:
        return ""
    stacking = _find_stacking_option(scenarios, runs)
    parts = [f"`{stacking}` (batched workers)"] if stacking else []
    if all(scenario.engine.name != "ray" and scenario.engine.device == "cpu" for scenario in scenarios):
        by_cores = count_cores() // max(map(resolve_num_threads, scenarios))
        by_memory = machine_memory() // peak_rss_bytes() - 1  # this process stays
        count = max(1, min(runs, by_cores, by_memory))
        if seconds - seconds / count >= WORTHWHILE_SECONDS:
            parts.append(f"`--parallel {count}` (more cores)")
    return f"note: to save minutes, add {' and '.join(parts)}" if parts else ""


def _find_stacking_option(scenarios: Sequence[Scenario], runs: int) -> str:
    """Return the option that stacks the workers, if all scenarios support it and ``runs`` such runs gain minutes."""
    option, *others = {*map(get_stacking_option, scenarios)}
    if others or any(scenario.engine.stacked or not can_stack(scenario) for scenario in scenarios):
        return ""
    total = 0.0
    for alike in group_by(scenarios, lambda scenario: repr(scenario.workload)).values():
        try:
            with preserve_user_state():
                task = build_task(alike[0], hosts_workers=False)
        except Exception:  # user code can raise anything, which its own run reports without ending the others
            return ""
        unstacked = [
            scenario
            for scenario in alike
            if not (scenario.engine.name == "auto" and is_stacking_worthwhile(scenario, task))
        ]
        gains = [estimate_stacking_gain(scenario, task) for scenario in unstacked if scenario.engine.device == "cpu"]
        total += sum(gains) * runs / len(scenarios)
    return option if total >= WORTHWHILE_SECONDS else ""
