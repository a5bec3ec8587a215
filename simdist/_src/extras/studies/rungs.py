"""The rungs of a study: its methods under other settings, at the same tokens per parameter and global batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from itertools import combinations
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.planner.checked_job import build_checked_job, count_parameters
from simdist._src.extras.studies.budgets import scale_to_budgets
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import KINDS, Scenario
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config
from simdist._src.runs.sweep.naming import folder_name
from simdist._src.runs.sweep.runner import expand_sweep
from simdist._src.runs.sweep.shared_starts import inspect_model

#: The tokens per parameter may change by this fraction, so that every budget still ends with a synchronization.
ROUNDING_TOLERANCE = 0.025
_BATCH_KEYS = ("workload.batch", "accumulate")


@dataclass(frozen=True)
class RungStudy:
    """One rung as a study of its own.

    Attributes:
        name: the name of its folder.
        study: the study, whose methods include the rung's settings and those that follow from them.
        settings: the rung's value of every key that any rung sets, as canonical JSON.
        is_base: whether the rung leaves all methods as they are.
        notes: its size, and the methods to which a setting does not apply.
    """

    name: str
    study: StudySettings
    settings: Mapping[str, str]
    is_base: bool
    notes: Sequence[str]


def expand_rungs(study: StudySettings, from_shapes: bool = False) -> list[RungStudy]:
    """Return the study of each rung, in the order given.

    Args:
        from_shapes: see :func:`simdist._src.extras.studies.tuning.build_candidates`.

    Raises:
        InputError: if a rung is invalid, repeats another, or cannot keep the global batch.
    """
    tuning = study.tuning or TuningSettings()
    originals = {str(point.scenario.label): point.scenario for point in expand_sweep(study.untuned)}
    measure = partial(inspect_model, partial(_measure_size, from_shapes))
    sizes = {label: measure(scenario) for label, scenario in originals.items()}
    keys = dict.fromkeys(key for rung in study.rungs for key in rung)
    rungs: list[RungStudy] = []
    for rung in study.rungs:
        name = folder_name(to_plain_data(rung, KINDS)) if rung else "base"
        try:
            changes, notes = _scale_methods(study, originals, sizes, rung, measure)
            _check_methods_stay_distinct(originals, changes)
            for label in originals:
                if tuned := sorted(changes[label].keys() & tuning.grids(label).keys()):
                    raise InputError(f"{tuned[0]} is both tuned and set by the rung; expected only one of them")
        except InputError as error:
            raise InputError(f"rungs, at {name}: {error}") from None
        scenarios = [override(scenario, changes[label]) for label, scenario in originals.items()]
        settings = {key: canonical_json([_get_setting(scenario, key) for scenario in scenarios]) for key in keys}
        if twin := next((other for other in rungs if other.settings == settings), None):
            raise InputError(f"rungs: got {twin.name} and {name}, which have the same settings; expected one of them")
        is_base = [scenario.to_dict() for scenario in scenarios] == [
            original.to_dict() for original in originals.values()
        ]
        methods = {label: {**keys, **changes[label]} for label, keys in study.methods.items()}
        own_study = study.model_copy(update={"methods": methods, "rungs": (), "quick": {}})
        rungs.append(RungStudy(name, own_study, settings, is_base, [f"{name}: {note}" for note in notes]))
    return rungs


def find_previous_rung(rung: RungStudy, earlier: Sequence[RungStudy]) -> RungStudy | None:
    """Return the rung whose best values ``rung`` starts from: the last of those that differ in the fewest settings."""

    def count_differences(other: RungStudy) -> int:
        return len({key.partition(".")[0] for key, value in rung.settings.items() if other.settings[key] != value})

    return min(reversed(earlier), key=count_differences, default=None)


def _scale_methods(
    study: StudySettings,
    originals: Mapping[str, Scenario],
    sizes: Mapping[str, tuple[int, float, str]],
    rung: Mapping[str, Any],
    measure: Callable[[Scenario], tuple[int, float, str]],
) -> tuple[dict[str, dict[str, Any]], list[str]]:
    """Return each method's overrides at a rung, and notes for the user."""
    changes, notes = _assign_settings(study, originals, {key: rung[key] for key in rung if key != "steps"})
    for label, scenario in originals.items():
        if not any(key in rung for key in _BATCH_KEYS):
            changes[label] |= _keep_global_batch(scenario, override(scenario, changes[label]))
    scaled = {label: measure(override(original, changes[label])) for label, original in originals.items()}
    # All methods follow the baseline's parameters, so that those which saw equal tokens still do.
    baseline = next(iter(originals))
    parameters, batch, unit = scaled[baseline]
    growth = parameters / sizes[baseline][0]
    listed = () if study.budgets == "auto" else study.budgets
    rounds = math.gcd(*(count for scenario in originals.values() for count in _count_rounds(scenario, listed)))
    for label, scenario in originals.items():
        factor = growth * sizes[label][1] / scaled[label][1]
        if "steps" in rung:
            factor = override(study.base, {"steps": rung["steps"]}).steps / study.base.steps
        elif math.isclose(round(factor * rounds) / rounds, factor, rel_tol=ROUNDING_TOLERANCE):
            factor = round(factor * rounds) / rounds
        tuned = (study.tuning or TuningSettings()).grids(label)
        stretched = {key: value for key, value in _stretch_schedule(scenario, factor).items() if key not in tuned}
        if factor != 1:
            changes[label] = {"steps": max(1, round(factor * scenario.steps)), **stretched, **changes[label]}
    steps = changes[baseline].get("steps", originals[baseline].steps)
    size = f"{parameters:,} parameters, {steps:,} steps, {steps * batch / parameters:.3g} {unit} per parameter"
    return changes, [size, *notes]


def _assign_settings(
    study: StudySettings, originals: Mapping[str, Scenario], rung: Mapping[str, Any]
) -> tuple[dict[str, dict[str, Any]], list[str]]:
    """Give a rung's settings to the methods, other than those that set a key themselves or do not have it."""
    changes: dict[str, dict[str, Any]] = {label: {} for label in originals}
    notes = []
    for key, value in rung.items():
        # If no method has the key, applying it either adds a section or explains the mistake.
        having = [label for label, scenario in originals.items() if _get_setting(scenario, key)] or [*originals]
        taking = [label for label in having if key not in study.methods[label]]
        if not taking:
            raise InputError(f"got {key}, which the methods set themselves; expected it in base or in the rungs alone")
        for label in taking:
            changes[label][key] = value
        if others := [label for label in originals if label not in taking]:
            notes.append(f"{key} does not apply to the methods that lack it or set their own: {', '.join(others)}")
    return changes, notes


def _check_methods_stay_distinct(originals: Mapping[str, Scenario], changes: Mapping[str, dict[str, Any]]) -> None:
    """Raise InputError if a rung's ``changes`` replace the only settings in which two methods differ."""
    unnamed = {"label": None, "name": None}
    before = {label: scenario.to_dict() | unnamed for label, scenario in originals.items()}
    after = {label: override(scenario, changes[label]).to_dict() | unnamed for label, scenario in originals.items()}
    for one, other in combinations(originals, 2):
        if after[one] == after[other] and before[one] != before[other]:
            raise InputError(f"got equal settings for {one} and {other}; expected a rung that keeps their difference")


def _get_setting(scenario: Scenario, key: str) -> dict[str, Any]:
    """Return the value of a dotted key, or the values in its section, by key."""
    settings = flatten_config(scenario.to_dict())
    return {name: value for name, value in settings.items() if f"{name}.".startswith(f"{key}.")}


def _keep_global_batch(original: Scenario, changed: Scenario) -> dict[str, int]:
    """Return the override that divides the global batch of ``original`` among the workers of ``changed``."""
    ratio = Fraction(count_micro_batches(original) / count_micro_batches(changed)).limit_denominator()
    if ratio == 1:
        return {}
    batch = getattr(changed.workload, "batch", None)
    for key, value in zip(_BATCH_KEYS, (batch, changed.accumulate), strict=True):
        if isinstance(value, int) and (value * ratio).denominator == 1:
            return {key: int(value * ratio)}
    if isinstance(batch, int) and (examples := batch * changed.accumulate * ratio).denominator == 1:
        return {"workload.batch": int(examples), "accumulate": 1}
    raise InputError(
        f"workload.batch: got {batch}, so {changed.workers} workers cannot keep the global batch; expected a "
        f"multiple of {ratio.denominator} in base, or a workload.batch in the rung"
    )


def _measure_size(from_shapes: bool, scenario: Scenario) -> tuple[int, float, str]:
    """Return the number of parameters, and the size and unit of the global batch."""
    task = build_checked_job(scenario)[0] if from_shapes else build_task(scenario, hosts_workers=False)
    return count_parameters(task), task.samples_per_step * count_micro_batches(scenario), task.unit


def _count_rounds(scenario: Scenario, budgets: tuple[float, ...]) -> list[int]:
    """Return the schedule's cycles in each budget, or its steps if it ends within a cycle."""
    cycle = scenario.schedule.cycle
    return [
        budget.steps if budget.steps % cycle else budget.steps // cycle
        for budget in scale_to_budgets(scenario, budgets)
    ]


def _stretch_schedule(scenario: Scenario, factor: float) -> dict[str, Any]:
    """Return the overrides that keep the warmup, milestones and evaluations at the same fractions of a longer run."""

    def stretch(steps: int | None) -> int | None:
        return steps and max(1, round(factor * steps))

    stretched = {
        "lr_schedule.warmup": stretch(scenario.lr_schedule.warmup),
        "lr_schedule.milestones": [*map(stretch, scenario.lr_schedule.milestones)],
        "evaluation.every": None if scenario.evaluation.every == "auto" else stretch(scenario.evaluation.every),
    }
    return {key: value for key, value in stretched.items() if value}
