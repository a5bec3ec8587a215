"""Construction of the scenarios for ``simdist plan`` from a preset name, a module or a scenario file."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import check_point_count
from simdist._src.extras.planner.model_argument import is_bare_model, resolve_sweep
from simdist._src.runs.scenario import OPTIMIZER, Scenario, Sweep
from simdist._src.runs.scenario.dotted_keys import check_disjoint_keys, check_method_keys, merge_overrides
from simdist._src.runs.scenario.overrides import mark_default_steps, override
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.sweep.naming import LABEL, shorten_keys, value_label

#: Keys whose values are shown without a ``key=`` prefix.
_UNTITLED_KEYS = (LABEL, "optimizer", "optimizer.name")


def build_plan_scenarios(
    model: str | Scenario | Sweep,
    fixed: Mapping[str, Any],
    varied: Mapping[str, list[Any]],
    layout: SiteLayout | None = None,
    add_precision: Callable[[Scenario, Collection[str]], Scenario] | None = None,
) -> dict[str, Scenario]:
    """Return a ``simdist plan`` scenario for each combination of the ``varied`` values, keyed by a short name.

    The ``fixed`` overrides apply to all of them. If ``model`` is a sweep, each of its methods is combined with all
    values; seeds are dropped because they do not affect an estimate. An optimizer selected by name gets defaults for
    its required settings (:meth:`Rule.to_plan`). Unless ``steps`` is overridden, the plan chooses its steps, even for
    a scenario file. A ``layout`` replaces the model's network, replicas and shards.

    Args:
        add_precision: gives a combination mixed precision, given its overridden keys. A bare model has its own.

    Raises:
        InputError: if the model is unknown or a combination is not a valid scenario.
    """
    sweep = resolve_sweep(model)
    add_precision = _select_mixed_precision if is_bare_model(model) else add_precision
    if layout:
        layout.check_settings(fixed)
    fixed = merge_overrides(sweep.fixed, fixed)
    over = {**{key: values for key, values in sweep.over.items() if key != "seed"}, **varied}
    check_disjoint_keys(fixed, over)
    check_method_keys(sweep.methods, fixed, over)
    check_point_count(over, methods=len(sweep.methods))
    titles = shorten_keys(list(over))
    splits = {f"mesh.{axis}": size for axis in ("stages", "tensor") if (size := getattr(sweep.base.mesh, axis)) > 1}
    scenarios: dict[str, Scenario] = {}
    named = [({LABEL: label}, keys) for label, keys in sweep.methods.items()] or [({}, {})]
    for (label, keys), *values in itertools.product(named, *over.values()):
        point = {**label, **dict(zip(over, values, strict=True))}
        shown = ",".join(
            value_label(value) if key in _UNTITLED_KEYS else f"{titles[key]}={value_label(value)}"
            for key, value in point.items()
        )
        name = re.sub(r"[^\w.,=+-]+", "-", shown)[:100].strip("-.") or sweep.base.name
        if name in scenarios:
            raise InputError(f"got the combination {shown} twice; expected different values for each key")
        overrides = {"steps": 1, **keys, **fixed, **point}
        if layout:
            overrides = {**layout.build_overrides({**splits, **overrides}), **overrides}
        if "steps" in {*keys, *fixed, *point}:
            scenario = override(sweep.base, _expand_optimizer(overrides, sweep.base))
            scenario = override(scenario, {"losses.steps": scenario.steps} if scenario.losses else {})
        else:
            scenario = vary_scenario(sweep.base, overrides)
        scenarios[name] = add_precision(scenario, overrides) if add_precision else scenario
    return scenarios


def _select_mixed_precision(scenario: Scenario, given: Collection[str]) -> Scenario:
    """Return a bare model's scenario with passes in bfloat16, or in float16 if a GPU has only that, under any codec."""
    if "precision.param_dtype" in given or scenario.precision.param_dtype is not None:
        return scenario
    compute = scenario.compute
    peaks = [group.sheet.peaks for group in map(compute.resolve_group, compute.groups)] or [compute.sheet.peaks]
    dtype = "float16" if any("float16" in rates and "bfloat16" not in rates for rates in peaks) else "bfloat16"
    if dtype == "float16" and not {"wire", "wire.params"} & set(given):
        scenario = override(scenario, {"wire.params": "fp16"})
    if scenario.computes_in == dtype or "precision" not in scenario.schedule.trains:
        return scenario
    return override(scenario, {"precision.param_dtype": dtype})


def vary_scenario(base: Scenario, changes: Mapping[str, Any]) -> Scenario:
    """Apply overrides with the defaults for planning, and leave the choice of steps to the plan."""
    return use_default_steps(override(base, _expand_optimizer({**changes, "steps": 1}, base)))


def use_default_steps(scenario: Scenario) -> Scenario:
    """Return a copy whose plan covers the start-up and a steady period (:mod:`.planner.steady_period`).

    Its ``steps`` are those that the schedule needs. The scenario of the estimate has those of the whole method.
    """
    return mark_default_steps(override(scenario, {"steps": count_schedule_steps(scenario)}))


def count_schedule_steps(scenario: Scenario) -> int:
    """Return the least number of steps that a plan of the scenario's schedule covers."""
    return scenario.schedule.count_planned_steps(scenario.mesh.shape, scenario.accumulate)


def _expand_optimizer(changes: Mapping[str, Any], base: Scenario) -> dict[str, Any]:
    """If the overrides ``changes`` switch to another optimizer, add defaults for that optimizer's required settings."""
    chosen = changes.get("optimizer", changes.get("optimizer.name"))
    section = {"name": chosen} if isinstance(chosen, str) else chosen
    if not isinstance(section, Mapping) or "name" not in section:
        return dict(changes)
    if isinstance(chosen, str) and chosen == OPTIMIZER.name(base.optimizer):
        return dict(changes)
    rest = {key: value for key, value in changes.items() if key not in ("optimizer", "optimizer.name")}
    given = {**section, **{key.split(".")[1]: value for key, value in rest.items() if key.startswith("optimizer.")}}
    optimizer_class: Any = OPTIMIZER.resolve_class(section["name"])
    return {**rest, "optimizer": {**section, **optimizer_class.to_plan(given)}}
