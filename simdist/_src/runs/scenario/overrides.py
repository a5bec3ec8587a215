"""Dotted-key overrides for a scenario or for its timing settings.

Overrides have YAML values and can be given in any order. Selector keys pick the class of a section: ``workload.name``,
``optimizer.name``, ``optimizer.base.name``, ``schedule.name``, ``schedule.outer.name``, ``compression.replicas.name``,
``compression.shards.name``, ``attack.name``, ``network.topology``, ``overlap.policy``, ``engine.name``,
``compute.device`` and ``compute.stragglers.name``.

Changing a selector resets its section to the new class's defaults before the other overrides apply. Only keys that all
classes share keep their values, and only if those differ from the old class's defaults (network: bandwidth, latency,
collectives, mode; compute: the software's settings, mfu, mbu, contention, codec, speeds, stragglers, and tf32 if
supported). Optimizers share no keys, because a learning rate does not transfer. An engine keeps every setting that it
supports.

A default that follows from another section keeps following it: ``overlap`` the schedule, and
``network.server_bandwidth`` and NCCL's ``gpu`` the device.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, cast

from pydantic import BaseModel

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.files.entry_points import is_entry_point_for
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.settings.registry import format_call, parse_call, to_absolute_import_path
from simdist._src.base.url_redaction import MASK
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.clock.network.route_latency import ONE_WAY, count_latencies, separate_hosts
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.clock.timing.compute.settings import complete_speed_settings
from simdist._src.clock.timing.overlap import Dataflow, NoOverlap
from simdist._src.runs.scenario.dotted_keys import SECTION_SELECTORS, canonicalize_key
from simdist._src.runs.scenario.given_keys import add_given_keys
from simdist._src.runs.scenario.stored_models import keep_attached_config
from simdist._src.runs.scenario.timing_config import NETWORK, Conditions, get_server_rate
from simdist._src.runs.scenario.validation_errors import validate_settings

if TYPE_CHECKING:
    from simdist._src.runs.scenario.scenario import Scenario


def parse_set(texts: Iterable[str]) -> dict[str, Any]:
    """Parse ``KEY=VALUE`` strings. If a key is repeated, the last value wins.

    >>> parse_set(["optimizer.lr=1e-3", "network.bandwidth=100Mbit/s"])
    {'optimizer.lr': 0.001, 'network.bandwidth': '100Mbit/s'}
    """
    changes = {}
    for text in texts:
        key, value = _split(text, "--set")
        try:
            changes[key] = parse_yaml(value, f"--set {text}")
        except InputError:
            if key.startswith("launch.args"):  # the message would quote a script's arguments
                raise InputError(f"--set {key}: got invalid YAML; expected each argument in double quotes") from None
            raise
    return changes


def parse_over(texts: Iterable[str], option: str = "--over") -> dict[str, list[Any]]:
    """Parse ``KEY=V1,V2,...`` strings; errors name the command-line ``option``.

    >>> parse_over(["optimizer.lr=1e-3,0.01", "network.bandwidth=10Mbit/s,1Gbit/s"])
    {'optimizer.lr': [0.001, 0.01], 'network.bandwidth': ['10Mbit/s', '1Gbit/s']}
    """
    over: dict[str, list[Any]] = {}
    for text in texts:
        key, values = _split(text, option)
        if key in over:
            raise InputError(f"got {option} {key} twice; expected all values in one option: {option} {key}=V1,V2,V3")
        over[key] = parse_yaml(f"[{values}]", f"{option} {text}")
        if not over[key]:
            raise InputError(f"got {option} {text!r} without values; expected KEY=V1,V2,...")
    return over


def _split(text: str, option: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    key = key.strip()
    if not equals or not all(key.split(".")):
        example = "optimizer.lr=0.01" if option == "--set" else "optimizer.lr=0.01,0.02"
        raise InputError(f"got {option} {text!r}; expected KEY=VALUE with a dotted key, such as {option} {example}")
    return key, value.strip()


#: Maps each topology's intra-server keys to those of ``RailOptimised``, so that switching away from that topology keeps
#: the servers unchanged.
INTRA_SERVER_KEYS = {
    "sites": {key: key for key in ("server_bandwidth", "server_latency", "server_size")},
    "wan": {"local_bandwidth": "server_bandwidth", "local_latency": "server_latency"},
    "two-level": {
        "island_bandwidth": "server_bandwidth",
        "island_latency": "server_latency",
        "island_size": "server_size",
    },
}

#: The override of ``network.collectives`` that selects PyTorch's backend for the device: NCCL on GPUs, and else gloo.
#: GPUs then also keep their own compute times, instead of those that CPUs had on the same links.
DEVICE_BACKEND = "backend"


def override[S: Scenario | Conditions](scenario: S, changes: Mapping[str, Any]) -> S:
    """Return a copy of a scenario with overrides such as ``{"optimizer.lr": 0.01}`` applied.

    Selecting another component, as with ``optimizer.name``, resets its section to that component's defaults.

    Raises:
        InputError: if a key is unknown or a value is invalid.
    """
    if not changes:
        return scenario
    if changes.get("network.collectives") == DEVICE_BACKEND:
        changed = override(scenario, {**changes, "network.collectives": "gloo"})
        if not changed.compute.sheet.kernels:
            return changed
        profile = changed.compute.profile
        unmeasured = {"compute.profile": None} if profile and read_profile(profile).is_from_cpu else {}
        return override(changed, {"network.collectives": "nccl", **unmeasured})
    if isinstance(latency := changes.get("network.latency"), str) and latency.endswith(ONE_WAY):
        changed = override(scenario, {**changes, "network.latency": latency.removesuffix(ONE_WAY)})
        links = count_latencies(separate_hosts(changed.network), 2) or 1
        return override(changed, {"network.latency": changed.network.latency / links})
    indexed = {key: value for key, value in changes.items() if key.rpartition(".")[2].isdecimal()}
    # Apply list indices last: the list may be a default of a class that another key selects.
    if 0 < len(indexed) < len(changes):
        return override(override(scenario, {key: changes[key] for key in changes if key not in indexed}), indexed)
    data: dict[str, Any] = {key: getattr(scenario, key) for key in type(scenario).model_fields}
    if "schedule" in data and not data["schedule"].timeless and data["overlap"] == NoOverlap():
        data["overlap"] = Dataflow()  # validation restores `none` if the new schedule needs it too
    given = {canonicalize_key(key, value): value for key, value in changes.items()}
    changes = {key: to_plain_data(value, scenario.kinds) for key, value in given.items()}
    changes = complete_speed_settings(changes, "compute.", getattr(data.get("compute"), "software", None))
    for section, (choice, _) in SECTION_SELECTORS.items():  # Saved scenarios refer to files by absolute path.
        if isinstance(name := changes.get(f"{section}.{choice}"), str):
            changes[f"{section}.{choice}"] = to_absolute_import_path(name)
    for section in {key.split(".", 1)[0] for key in changes if "." in key}:
        # Serialize only the modified sections; the others keep their identity.
        if isinstance(data.get(section), BaseModel):
            data[section] = to_plain_data(data[section], scenario.kinds)
    # Apply selectors before the other keys, so that the order of the overrides does not matter.
    for section, (choice, shared) in SECTION_SELECTORS.items():
        key, (*outer, last) = f"{section}.{choice}", section.split(".")
        if key not in changes:
            continue
        parent: Any = data
        old: Any = scenario
        for part in outer:
            if parent.get(part) is None:  # Setting a key enables a section that is null by default.
                parent[part] = {}
            parent = parent[part]
            old = _get_section(old, part)
        if not isinstance(parent.get(last), dict):
            parent[last] = {}
        elif changes[key] != (current := parent[last].get(choice)) and not is_entry_point_for(changes[key], current):
            previous = _get_section(old, last)
            if key == "network.topology" and _has_own_links(changes[key]):
                shared = shared - {"bandwidth", "latency"}
            if key == "engine.name" and "stacked" in (changes[key], changes.get("engine.block")):
                shared = shared | {"chunk"}
            parent[last] = {k: parent[last][k] for k in shared if getattr(previous, k) != _default(previous, k)}
            if section == "compute" and previous.uses_mfu:  # A given MFU may equal the default.
                parent[last]["mfu"] = previous.mfu
            if isinstance(previous, RailOptimised):
                parent[last] |= {
                    k: getattr(previous, source) for k, source in INTRA_SERVER_KEYS.get(str(changes[key]), {}).items()
                }
    for key, value in changes.items():
        _reset_dependents(scenario, data, key, value)
    for key in sorted(changes, key=lambda key: key.count(".")):
        _set_nested(data, key.split("."), changes[key], key)
    changed = validate_settings(type(scenario), data)
    if changes.keys() & {"compute", "compute.device", "compute.tf32"} == {"compute.device"} and scenario.compute.tf32:
        changed = override(changed, {"compute.tf32": "tf32" in changed.compute.sheet.peaks})
    changed = _follow_device(scenario, changed, changes)
    if "steps" not in changes and has_default_steps(scenario):
        changed = mark_default_steps(changed)
    if not isinstance(changed, Conditions):
        changed._given = add_given_keys(scenario, given)
    return keep_attached_config(scenario, changed)


def _follow_device[S: Scenario | Conditions](old: S, new: S, changes: Mapping[str, Any]) -> S:
    """Give servers that had the links of the former device those of the new one, unless ``changes`` sets them."""
    before, after = get_server_rate(old.compute), get_server_rate(new.compute)
    if before == after or "network" in changes or getattr(old.network, "server_bandwidth", None) != before:
        return new
    carried = INTRA_SERVER_KEYS.get(new.network.topology, {})
    key = next((key for key, source in carried.items() if source == "server_bandwidth"), "server_bandwidth")
    if f"network.{key}" in changes or getattr(new.network, key, None) != before:
        return new
    followers: dict[str, Any] = {f"network.{key}": after}
    name, settings = parse_call("collectives", new.network.collectives)
    if name == "nccl" and "network.collectives" not in changes and settings.pop("gpu", None) == old.compute.nccl_gpu:
        followers["network.collectives"] = format_call(name, settings)
    return override(new, followers)


def has_default_steps(scenario: Scenario | Conditions) -> bool:
    """Return whether a plan of this scenario chooses its own steps."""
    return getattr(scenario, "_has_default_steps", False)


def mark_default_steps[S: Scenario | Conditions](scenario: S) -> S:
    """Return a copy whose plans choose their own steps, until ``steps`` is overridden."""
    marked = copy(scenario)
    cast("Scenario", marked)._has_default_steps = True
    return marked


def _get_section(settings: Any, key: str) -> Any:
    """Return the object of a nested section, or None. An optimizer that wraps another holds it as plain data."""
    section = getattr(settings, key, None)
    return settings.unwrap() if key == "base" and isinstance(section, dict) else section


def _reset_dependents(settings: Any, data: Any, key: str, value: Any) -> None:
    """Remove the keys from ``data`` whose defaults a new value of ``key`` selects, as ``optimizer.form`` does."""
    name, _, rest = key.partition(".")
    if not isinstance(data, dict):
        return
    if rest:
        _reset_dependents(_get_section(settings, name), data.get(name), rest, value)
    elif name in (resets := getattr(settings, "dependent_keys", {})) and getattr(settings, name) != value:
        for dependent in resets[name]:
            data.pop(dependent, None)


def _has_own_links(topology: Any) -> bool:
    """Return whether a topology defines its own link rates. Invalid names are rejected later, during validation."""
    try:
        return isinstance(topology, str) and getattr(NETWORK.resolve_class(topology), "has_own_links", False)
    except SimdistError:
        return False


def _default(settings: BaseModel, key: str) -> Any:
    return type(settings).model_fields[key].get_default(call_default_factory=True)


def _set_nested(data: dict[str, Any], path: list[str], value: Any, key: str) -> None:
    *outer, last = path
    inner: Any = data
    for i, part in enumerate(outer):
        if inner.get(part) is None:  # Setting a key enables a section that is null by default.
            inner[part] = {}
        parent, inner, section = inner, inner[part], ".".join(path[: i + 1])
        shown = [MASK] * len(inner) if section == "launch.args" else inner  # a script's arguments may be secrets
        if isinstance(inner, list | tuple) and i == len(outer) - 1 and last.isdecimal():  # optimizer.betas.0
            if int(last) >= len(inner):
                raise InputError(f"{key}: index out of range for {shown!r}; expected 0 to {len(inner) - 1}")
            inner = parent[part] = list(inner)
        elif not isinstance(inner, dict):
            raise InputError(f"{key}: got a nested key, but {section!r} is {shown!r}; expected {section}=VALUE")
    # Worker indices are integer keys, as in compute.speeds.3.
    inner[int(last) if last.isdecimal() else last] = value
