"""Construction of the scenarios for ``simdist plan`` from a preset name, a module or a scenario file."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from simdist.communication.descriptors import CollectiveOp
from simdist.errors import InputError
from simdist.machine.limits import SWEEP_POINT_LIMIT
from simdist.network.builtin_topologies.sites import Sites
from simdist.planner.model_argument import DEFAULT_SCENARIO, is_bare_model, resolve_sweep
from simdist.runs.site_specs import SERVER_DEFAULTS
from simdist.runs.sites import SiteLayout
from simdist.runs.sweep.naming import LABEL, shorten_keys, value_label
from simdist.runs.timing_builders import build_step_simulator
from simdist.scenario import OPTIMIZER, Scenario, Sweep
from simdist.scenario.dotted_keys import check_disjoint_keys, check_method_keys, merge_overrides
from simdist.scenario.overrides import INTRA_SERVER_KEYS, mark_default_steps, override
from simdist.timing.compute.device_specs import CUSTOM, CUSTOM_GPU, PCIE, devices
from simdist.timing.overlap.dataflow import AUTO, Dataflow

#: Keys whose values are shown without a ``key=`` prefix.
_UNTITLED_KEYS = (LABEL, "optimizer", "optimizer.name")
#: The keys that select an overlap policy.
POLICY_KEYS = frozenset({"overlap", "overlap.policy"})
_PROBED_BYTES = (1 << 16, 1 << 26)
#: Relative difference up to which two exchanges take the same time.
_EQUAL_TIMES = 1e-3


def build_plan_scenarios(
    model: str | Scenario | Sweep,
    fixed: Mapping[str, Any],
    varied: Mapping[str, list[Any]],
    layout: SiteLayout | None = None,
    add_defaults: Callable[[Scenario, Collection[str]], Scenario] | None = None,
) -> dict[str, Scenario]:
    """Return a ``simdist plan`` scenario for each combination of the ``varied`` values, keyed by a short name.

    The ``fixed`` overrides apply to all of them. If ``model`` is a sweep, each of its methods is combined with all
    values; seeds are dropped because they do not affect an estimate. An optimizer selected by name gets defaults for
    its required settings (:meth:`Rule.to_plan`). Unless ``steps`` is overridden, the plan chooses its steps, even for
    a scenario file. A ``layout`` replaces the model's network, replicas and shards.

    Args:
        add_defaults: adds the defaults that depend on a combination's mesh and network, given its overridden keys. A
            bare model has its own.

    Raises:
        InputError: if the model is unknown or a combination is not a valid scenario.
    """
    sweep = resolve_sweep(model)
    uses_defaults = is_bare_model(model)  # a bare model specifies no network
    add_defaults = _add_model_defaults if uses_defaults else add_defaults
    if layout:
        layout.check_settings(fixed)
    fixed = merge_overrides(sweep.fixed, fixed)
    over = {**{key: values for key, values in sweep.over.items() if key != "seed"}, **varied}
    check_disjoint_keys(fixed, over)
    check_method_keys(sweep.methods, fixed, over)
    SWEEP_POINT_LIMIT.check(max(1, len(sweep.methods)) * math.prod(map(len, over.values())), " x ".join(over))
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
        if uses_defaults and "network" not in overrides:
            overrides = {**_server_defaults(overrides), **overrides}
        # A default policy decides which overlap settings are valid, so these are applied after it.
        is_policy_open = add_defaults is not None and not overrides.keys() & POLICY_KEYS
        last = {key: value for key, value in overrides.items() if is_policy_open and key.startswith("overlap.")}
        first = {key: value for key, value in overrides.items() if key not in last}
        if "steps" in {*keys, *fixed, *point}:
            scenario = override(sweep.base, _expand_optimizer(first, sweep.base))
            scenario = override(scenario, {"losses.steps": scenario.steps} if scenario.losses else {})
        else:
            scenario = vary_scenario(sweep.base, first)
        completed = add_defaults(scenario, overrides) if add_defaults else scenario
        scenarios[name] = override(completed, last)
    return scenarios


def _add_model_defaults(scenario: Scenario, given: Collection[str]) -> Scenario:
    """Return a bare model's scenario with the overlap and precision that suit its network and GPUs."""
    scenario = override(scenario, select_schedule(scenario, given))
    has_precision = "precision.param_dtype" in given or scenario.precision.param_dtype is not None
    return scenario if has_precision else _select_mixed_precision(scenario, given)


def _select_mixed_precision(scenario: Scenario, given: Collection[str]) -> Scenario:
    """Return a bare model's scenario with passes in bfloat16, or in float16 if a GPU has only that, under any codec."""
    compute = scenario.compute
    peaks = [own.sheet.peaks for own in map(compute.resolve_group, compute.groups)] or [compute.sheet.peaks]
    dtype = "float16" if any("float16" in one and "bfloat16" not in one for one in peaks) else "bfloat16"
    if dtype == "float16" and not {"wire", "wire.params"} & set(given):
        scenario = override(scenario, {"wire.params": "fp16"})
    if scenario.computes_in == dtype or "precision" not in scenario.schedule.trains:
        return scenario
    changes = {"precision.param_dtype": dtype}
    if scenario.wire.grads is None and scenario.precision.reduce_dtype is None:  # gradients would follow the passes
        changes["precision.reduce_dtype"] = scenario.dtype
    return override(scenario, changes)


def vary_scenario(base: Scenario, changes: Mapping[str, Any]) -> Scenario:
    """Apply overrides with the defaults for planning, and leave the choice of steps to the plan."""
    return use_default_steps(override(base, _expand_optimizer({**changes, "steps": 1}, base)))


def use_default_steps(scenario: Scenario) -> Scenario:
    """Return a copy whose plan covers the start-up and a steady period (:mod:`simdist.planner.steady_period`).

    Its ``steps`` are those that the schedule needs. The scenario of the estimate has those of the whole method.
    """
    return mark_default_steps(override(scenario, {"steps": count_schedule_steps(scenario)}))


def count_schedule_steps(scenario: Scenario) -> int:
    """Return the least number of steps that a plan of the scenario's schedule covers."""
    return scenario.schedule.count_planned_steps(scenario.mesh.shape, scenario.accumulate)


def select_schedule(scenario: Scenario, given: Collection[str]) -> dict[str, Any]:
    """Return the defaults that suit slow links between replicas. One fast cluster keeps the schedule of FSDP2."""
    if scenario.mesh.replicas == 1 or scenario.network.topology == DEFAULT_SCENARIO["network"]["topology"]:
        return {}
    changes: dict[str, Any] = {}
    if not POLICY_KEYS & set(given):
        changes["overlap"] = Dataflow(**{"buckets": AUTO, **scenario.overlap.model_dump(exclude={"policy"})})
    if scenario.mesh.replicas == 2 and not {"mesh", "mesh.one_hop"} & set(given) and is_one_hop_faster(scenario):
        changes["mesh.one_hop"] = True
    return changes


def is_one_hop_faster(scenario: Scenario) -> bool:
    """Return whether two replicas swap both a small and a large tensor at least as fast as they all-reduce it."""
    ops = [
        CollectiveOp(op, "replicas", "outer_sync", "", "raw", factor * size)
        for size in _PROBED_BYTES
        for op, factor in (("all_gather", 2), ("all_reduce", 1))
    ]
    simulator = build_step_simulator(scenario, shortcuts=True)
    seconds = [simulator.simulate(((op,),)).duration for op in ops]
    return all(swap <= (1 + _EQUAL_TIMES) * plain for swap, plain in zip(seconds[::2], seconds[1::2], strict=True))


def _server_defaults(overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default intra-server link settings for the selected device and topology."""
    device = str(overrides.get("compute.device"))
    defaults = SERVER_DEFAULTS.get(device, {})
    if device in (CUSTOM, CUSTOM_GPU):
        defaults = {"network.server_bandwidth": 8 * PCIE}
    # Plans with a given MFU keep the servers on which that MFU was calibrated, and get a note instead.
    if device in devices.names() and "compute.mfu" not in overrides and (links := devices.get(device).links):
        defaults = {"network.server_bandwidth": 8 * links, **defaults}
    topology = str(overrides.get("network.topology", DEFAULT_SCENARIO["network"]["topology"]))
    if topology in (DEFAULT_SCENARIO["network"]["topology"], Sites().topology):
        return defaults
    given = {key: defaults.get(f"network.{source}") for key, source in INTRA_SERVER_KEYS.get(topology, {}).items()}
    return {f"network.{key}": value for key, value in given.items() if value}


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
