"""From a model's name, a module or a scenario to the scenarios of a plan."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist.errors import InputError, suggest
from simdist.machine.limits import POINTS
from simdist.runs.sweep.naming import LABEL, short_keys, value_label
from simdist.scenario import OPTIMIZER, Scenario, Sweep
from simdist.scenario.dotted_keys import check_apart, check_methods
from simdist.scenario.loading import load
from simdist.scenario.overrides import INNER, override
from simdist.workloads.module_adapter.meta_module import ModuleShapes
from simdist.workloads.presets import presets

#: what is assumed where a model comes without a scenario: FSDP2 in mixed precision on a server of 8 H100, whose NVLink
#: joins them; more workers are more servers, with a card of 400 Gbit/s for each GPU
BASE: dict[str, Any] = {
    "steps": 1,
    "mesh": {"replicas": 1, "shards": 8},
    "optimizer": {"name": "adamw", "lr": 1e-3},
    "wire": {"params": "bf16", "grads": "fp32", "factors": "bf16", "statistics": "fp32"},
    "network": {"topology": "rail-optimised", "bandwidth": "400Gbit/s", "latency": "1us", "collectives": "nccl"},
    "compute": {"device": "h100"},
    "overlap": {"policy": "fsdp"},
    "precision": {"output_dtype": "float32"},
}
#: keys whose values need no title
_NAMES = (LABEL, "optimizer", "optimizer.name")
#: what NCCL reckons with inside a server of other GPUs (docs/collectives.md)
SERVERS: dict[str, dict[str, Any]] = {
    "a100": {"network.server_bandwidth": "1920Gbit/s", "network.collectives": "nccl(gpu=a100)"},
}


def combinations(
    model: str | Scenario | Sweep, fixed: Mapping[str, Any], varied: Mapping[str, list[Any]]
) -> dict[str, Scenario]:
    """Return the scenario of every combination of values, by a name for tables and folders.

    Of a sweep that is each of its methods with all of these, but for its seeds, which no plan depends on. An optimizer
    that is chosen by its name gets what it cannot be without (:meth:`Rule.to_plan`). Where no steps are asked for they
    are as many as differ from each other: one under most methods, also of a scenario file.

    Raises:
        InputError: when the model is not known, or a combination is no valid scenario.
    """
    sweep = _sweep(model)
    assumed = isinstance(model, str) and not Path(model).exists()  # nobody said anything of a network
    fixed = {**sweep.fixed, **fixed}
    over = {**{key: values for key, values in sweep.over.items() if key != "seed"}, **varied}
    check_apart(fixed, over)
    check_methods(sweep.methods, fixed, over)
    POINTS.check(max(1, len(sweep.methods)) * math.prod(map(len, over.values())), " x ".join(over))
    titles = short_keys(list(over))
    found: dict[str, Scenario] = {}
    named = [({LABEL: label}, keys) for label, keys in sweep.methods.items()] or [({}, {})]
    for (label, keys), *values in itertools.product(named, *over.values()):
        point = {**label, **dict(zip(over, values, strict=True))}
        shown = ",".join(
            value_label(value) if key in _NAMES else f"{titles[key]}={value_label(value)}"
            for key, value in point.items()
        )
        name = re.sub(r"[^\w.,=+-]+", "-", shown)[:100].strip("-.") or sweep.base.name
        if name in found:
            raise InputError(f"got the combination {shown} twice; expected different values for each key")
        said = {"steps": 1, **keys, **fixed, **point}
        if assumed and "network" not in said:
            said = {**_servers(said), **said}
        scenario = override(sweep.base, _completed(said, sweep.base))
        cycle = math.lcm(scenario.schedule.cycle_on(scenario.mesh.shape), scenario.optimizer.cycle)
        found[name] = scenario if {"steps"} & {*keys, *fixed, *point} else override(scenario, {"steps": cycle})
    return found


def _servers(said: Mapping[str, Any]) -> dict[str, Any]:
    """Return what joins the GPUs of a server, where nobody has said anything of it."""
    own = SERVERS.get(str(said.get("compute.device")), {})
    topology = str(said.get("network.topology", BASE["network"]["topology"]))
    if topology == BASE["network"]["topology"]:
        return own
    given = {key: own.get(f"network.{source}") for key, source in INNER.get(topology, {}).items()}
    return {f"network.{key}": value for key, value in given.items() if value}


def _sweep(model: str | Scenario | Sweep) -> Sweep:
    """Return what a model stands for: a scenario is a sweep of one."""
    if isinstance(model, Sweep):
        return model
    if isinstance(model, Scenario):
        return Sweep(base=model)
    if model in presets.names():
        return Sweep(base=Scenario.from_dict({**BASE, "name": model, "workload": presets.get(model).model}))
    if ".py:" in model:
        name = model.rpartition(":")[2] or "module"
        return Sweep(base=Scenario.from_dict({**BASE, "name": name, "workload": ModuleShapes(model=model)}))
    if not Path(model).exists() and Path(model).suffix.lower() not in (".py", ".yaml", ".yml"):
        raise InputError(
            f"got the model {model!r}; expected one of {', '.join(presets.names())}, a scenario file, or "
            f"path/to/file.py:function that returns an nn.Module.{suggest(model, presets.names())}"
        )
    loaded = load(model)
    return loaded if isinstance(loaded, Sweep) else Sweep(base=loaded)


def _completed(changes: Mapping[str, Any], base: Scenario) -> dict[str, Any]:
    """Return the changes with an optimizer that is chosen anew given as a whole section, complete."""
    chosen = changes.get("optimizer", changes.get("optimizer.name"))
    section = {"name": chosen} if isinstance(chosen, str) else chosen
    if not isinstance(section, Mapping) or "name" not in section:
        return dict(changes)
    if isinstance(chosen, str) and chosen == OPTIMIZER.name(base.optimizer):
        return dict(changes)
    rest = {key: value for key, value in changes.items() if key not in ("optimizer", "optimizer.name")}
    given = {*section, *(key.split(".")[1] for key in rest if key.startswith("optimizer."))}
    made: Any = OPTIMIZER.class_of(section["name"])
    return {**rest, "optimizer": {**section, **made.to_plan(given)}}
