"""Validation of a study's methods, grids and networks without training."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import check_point_count
from simdist._src.extras.studies.budgets import resolve_budgets, scale_to_budgets
from simdist._src.extras.studies.loading import STUDY_FILE
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.extras.studies.tuning import Candidate, build_candidates
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.link_rates import check_bandwidth_used, check_latency_used
from simdist._src.runs.scenario.scenario import Budgets, count_budgets
from simdist._src.runs.storage.sweep_order import read_optional_yaml
from simdist._src.runs.stored_defaults import StoredDefaults
from simdist._src.runs.sweep.grid import expand_grid
from simdist._src.runs.sweep.runner import expand_sweep


def resolve_study_budgets(study: StudySettings, out: Path | None = None) -> StudySettings:
    """Return a study that has ``budgets="auto"`` only if its methods need them.

    Args:
        out: the study's folder. If that was started without this default, it keeps its budgets.

    Raises:
        InputError: if the study has too many final runs or trials.
    """
    budgets = _resolve_auto(study, out) if study.budgets == "auto" else study.budgets
    sizes = {"methods": len(study.methods), "rungs": len(study.rungs)}
    check_point_count({"seeds": study.seeds}, **sizes, budgets=count_budgets(budgets))
    (study.tuning or TuningSettings()).check_size(study.methods, len(study.rungs))
    return study.model_copy(update={"budgets": budgets})


def _resolve_auto(study: StudySettings, out: Path | None) -> Budgets:
    budgets: Budgets = "auto"
    if out is not None and StoredDefaults(out).keeps_budgets:
        stored = read_optional_yaml(out / STUDY_FILE).get("budgets", ())
        budgets = "auto" if stored == "auto" else tuple(stored)
    elif any("steps" in (study.tuning or TuningSettings()).grids(label) for label in study.methods):
        budgets = ()  # tuning chooses each method's length
    if budgets == "auto":
        with suppress(InputError):  # check_study names the invalid method
            budgets = resolve_budgets(budgets, [point.scenario for point in expand_sweep(study.untuned)])
    return budgets


def check_study(study: StudySettings, from_shapes: bool = False) -> list[Candidate]:
    """Check that each method of a study can be trained and then simulated on its networks; return the methods.

    Args:
        from_shapes: see :func:`simdist._src.extras.studies.tuning.build_candidates`.

    Raises:
        InputError: if a method, grid, network or budget is invalid.
    """
    methods = build_candidates(study.base, study.methods, study.tuning or TuningSettings(), from_shapes)
    for method in methods:
        try:
            _check_networks(method.scenario, study.networks)
        except InputError as error:
            raise InputError(f"networks, for method {method.label!r}: {error}") from None
    return [
        replace(
            method,
            budget_steps=tuple(budget.steps for budget in scale_to_budgets(method.scenario, study.budgets, True)),
        )
        for method in methods
    ]


def _check_networks(scenario: Scenario, networks: Mapping[str, list[Any]]) -> None:
    if not networks:
        return
    if not scenario.schedule.timeless:
        raise InputError(
            f"cannot retime schedule {scenario.schedule.name!r} over {', '.join(networks)}: its results depend on "
            "network timing; remove `networks`, or define one method per network"
        )
    variants = [point.scenario for point in expand_grid(scenario, networks)]
    for variant in variants:
        variant.network.network(variant.workers)
    if "network.bandwidth" in networks:
        check_bandwidth_used(variants, scenario.network.bandwidth)
    if "network.latency" in networks:
        check_latency_used(variants, scenario.network.latency)
