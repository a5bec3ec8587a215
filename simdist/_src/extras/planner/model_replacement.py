"""The methods of a scenario on another model, for ``simdist plan SCENARIO --model NAME``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.planner.model_argument import DEFAULT_SCENARIO, is_bare_model, resolve_sweep
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.models import Workload, workloads
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.sweep.global_batch import BATCH_KEY, hold_global_batch


def build_plan_points(
    source: str | Scenario | Sweep, fixed: Mapping[str, Any], varied: Mapping[str, list[Any]], layout: SiteLayout | None
) -> dict[str, Scenario]:
    """Like :func:`build_plan_scenarios`, but ``fixed["workload"]`` may also be any model that a plan accepts.

    That model replaces the scenario's, with its own batch and context. A scenario on the device ``cpu-core`` is a toy,
    so it also gets the GPUs of a bare model's plan. A notice lists these changes.

    Raises:
        InputError: if a model is unknown, or a combination is not a valid scenario.
    """
    model = fixed.get("workload")
    if not isinstance(model, str) or _names_workload(model):
        if is_bare_model(source):
            return build_plan_scenarios(source, fixed, varied, layout)
        sweep = resolve_sweep(source)
        points = build_plan_scenarios(sweep, fixed, varied, layout)
        return points if BATCH_KEY in {*fixed, *varied} else hold_global_batch(sweep, points)
    if is_bare_model(source):
        raise InputError(f"--model: got {model!r} for the model {source!r}; expected a scenario file before --model")
    fixed = {key: value for key, value in fixed.items() if key != "workload"}
    sweep = resolve_sweep(source)
    target = resolve_sweep(model).base
    changes = {"name": target.name, "losses": None}
    keys = {*sweep.fixed, *sweep.over, *(key for method in sweep.methods.values() for key in method)}
    is_toy = sweep.base.compute.device == "cpu-core"
    if is_toy:
        changes |= {key: DEFAULT_SCENARIO[key] for key in (("compute", "network") if layout else ("compute",))}
    replaced = Sweep(
        base=override(sweep.base.model_copy(update={"workload": target.workload}), changes),
        methods={label: _drop_model_keys(method) for label, method in sweep.methods.items()},
        over=_drop_model_keys(sweep.over),
        fixed=_drop_model_keys(sweep.fixed),
    )
    # All methods get the same defaults, even if only one of them sets a key.
    given = {*keys, *fixed, *varied}
    add_precision = (lambda scenario, _: _add_mixed_precision(scenario, given)) if is_toy else None
    points = build_plan_scenarios(replaced, fixed, varied, layout, add_precision)
    lines = [f"{target.name} replaces the scenario's workload, with its own batch and context."]
    if dropped := sorted(filter(_describes_model, keys)):
        lines.append(f"The file's {', '.join(dropped)} is left out.")
    if is_toy:
        lines.append("The device and precision of a preset's plan replace those of cpu-core.")
    if not layout:
        lines.append("The mesh and network are the scenario's; --sites and --link replace them.")
    if "optimizer.rank" not in {*fixed, *varied} and any(getattr(x.optimizer, "rank", None) for x in points.values()):
        lines.append("optimizer.rank does not grow with the model, as optimizer.rank_fraction would.")
    print_notice(" ".join(lines))
    return points


def _names_workload(name: str) -> bool:
    if ":" not in name or "://" in name:
        return workloads.has_name(name)
    entry: object = workloads.get(name)
    return isinstance(entry, type) and issubclass(entry, Workload)


def _describes_model(key: str) -> bool:
    return key.partition(".")[0] in ("workload", "losses")


def _drop_model_keys[T](settings: Mapping[str, T]) -> dict[str, T]:
    return {key: value for key, value in settings.items() if not _describes_model(key)}


def _add_mixed_precision(scenario: Scenario, given: set[str]) -> Scenario:
    """Add mixed precision unless the user has chosen a precision. Replicas send the same bytes."""
    schedule = scenario.schedule
    changes: dict[str, Any] = {}
    if (
        scenario.computes_in == "float32"
        and scenario.precision.param_dtype is None
        and "precision.param_dtype" not in given
    ):
        if scenario.wire.params is None and "wire.params" not in given and not schedule.sends_models:
            changes["wire.params"] = "bf16"
        elif "precision" in schedule.trains:
            changes["precision.param_dtype"] = "bfloat16"
            changes |= {f"wire.{kind}": scenario.codecs[kind] for kind in ("params", "grads")}
    return override(scenario, changes)
