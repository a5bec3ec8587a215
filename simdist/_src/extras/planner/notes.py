"""The notes that the command line and the Python API show with a plan."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from simdist._src.clock.timing.compute.uncertainty import is_estimated
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, build_planned_job
from simdist._src.extras.planner.memory_savings import list_memory_notes
from simdist._src.extras.planner.model_argument import DEFAULT_SCENARIO
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.unused_settings import drop_shared_notes, get_setting, parse_unused_key
from simdist._src.runs.transfer_settings import list_transfer_settings, merge_notes, review_transfers


def list_plan_notes(
    estimates: Sequence[RunEstimate], given: Collection[str] = (), only: Collection[str] | None = None
) -> list[list[str]]:
    """Return the notes of each estimate, with those about unused settings.

    Args:
        given: the dotted keys or sections that the user has set. A plan's own defaults serve every
            method, so they are not reported as unused.
        only: if given, other keys are not reviewed, which saves dry runs.
    """
    reviewed: dict[str, list[str]] = {}
    notes = []
    for estimate in estimates:
        scenario = estimate.scenario
        keys = [
            key
            for key in list_transfer_settings(scenario)
            if get_setting(scenario, key) != get_setting(DEFAULT_SCENARIO, key)
            or key in given
            or key.partition(".")[0] in given
        ]
        keys = [key for key in keys if only is None or key in only]
        # Estimates that differ only in speeds have the same transfers.
        method = repr({**dict(scenario), "network": scenario.network.collectives, "compute": None})
        # The review follows only a run's first steps, in which a method with a start-up does not use all settings.
        if keys and method not in reviewed and estimate.startup is None:
            job = build_planned_job(scenario, SimulatorCache().get_task(scenario), network_built=True)
            reviewed[method] = review_transfers(scenario, job, keys, planned=True)
        startup = [] if estimate.startup is None else [estimate.startup.describe(scenario.workers)]
        own = [*startup, *estimate.notes, *list_memory_notes(estimate), *_list_guesses(scenario)]
        notes.append((scenario, merge_notes(own, reviewed.get(method, ()))))
    return drop_shared_notes(notes)


def _list_guesses(scenario: Scenario) -> list[str]:
    """Return a note on each GPU whose passes are timed by kernel rates that no measurement supports."""
    compute = scenario.compute
    notes = []
    for group in map(compute.resolve_group, compute.groups) if compute.groups else [compute]:
        if is_estimated(group) and group.sheet.kernels is not None and group.sheet.kernels.is_guess:
            notes.append(
                f"the kernel rates of {group.device} are a {group.sheet.kernels.source}; this widens the range"
            )
    return list(dict.fromkeys(notes))


def list_baseline_notes(baseline: RunEstimate, others: Sequence[RunEstimate]) -> list[str]:
    """Return the notes of a ranking's baseline, except those about settings that another method uses.

    They end with the start-up of the user's own method, since no other row has one.
    """
    (notes,) = list_plan_notes([baseline])
    unused = set(filter(None, map(parse_unused_key, notes)))
    if unused:
        notes = list_plan_notes([baseline, *others], only=unused)[0]
    startups = (plan.startup.describe(plan.scenario.workers) for plan in others if plan.startup is not None)
    return [*notes, *(f"as configured, {startup}" for startup in startups)]
