"""Settings changed by dotted keys: a scenario, or only what decides its seconds.

Overrides are dotted keys with YAML values, in any order. Some keys choose what a section is: ``workload.name``,
``optimizer.name``, ``schedule.name``, ``schedule.outer.name``, ``compression.replicas.name``,
``compression.shards.name``, ``attack.name``, ``network.topology``, ``engine.name``, ``compute.device``,
``compute.stragglers.name``.
Setting one of them to something new starts that section afresh, from the new choice's own defaults and the other
overrides. Only keys that all choices share keep their values, where these are not just the old choice's defaults
(network: bandwidth, latency, collectives, mode; engine: device, threads, chunk; compute: mfu, mbu, speeds, stragglers).
An optimizer shares nothing: a learning rate means something else under every rule.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import BaseModel

from simdist.compat.keys import DOTTED_KEYS, rename_keys
from simdist.errors import InputError, SimdistError
from simdist.files.yaml_io import parse
from simdist.named_config import plain
from simdist.network.builtin_topologies.rail_optimised import RailOptimised
from simdist.registry import absolute
from simdist.scenario.dotted_keys import CHOICES, full_key
from simdist.scenario.timing_config import NETWORK, Conditions
from simdist.scenario.validation_errors import checked

if TYPE_CHECKING:
    from simdist.scenario.scenario import Scenario

S = TypeVar("S", "Scenario", Conditions)


def parse_set(texts: Iterable[str]) -> dict[str, Any]:
    """Parse ``KEY=VALUE`` texts; of several with the same key the last one counts.

    >>> parse_set(["optimizer.lr=1e-3", "network.bandwidth=100Mbit/s"])
    {'optimizer.lr': 0.001, 'network.bandwidth': '100Mbit/s'}
    """
    changes = {}
    for text in texts:
        key, value = _split(text, "--set")
        changes[key] = parse(value, f"--set {text}")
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
            raise InputError(f"got {option} {key} twice; expected all its values in one: {option} {key}=V1,V2,V3")
        over[key] = parse(f"[{values}]", f"{option} {text}")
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


#: where topologies have what a server is, which it stays when another network joins the servers
INNER = {
    "wan": {"local_bandwidth": "server_bandwidth", "local_latency": "server_latency"},
    "two-level": {
        "island_bandwidth": "server_bandwidth",
        "island_latency": "server_latency",
        "island_size": "server_size",
    },
}


def override(scenario: S, changes: Mapping[str, Any]) -> S:
    """Return the scenario with dotted keys set to new values (see the head of this file).

    Raises:
        InputError: for a key that is not known, or a value that does not fit.
    """
    if not changes:
        return scenario
    changes = rename_keys(changes, DOTTED_KEYS)
    places = {key: value for key, value in changes.items() if key.rpartition(".")[2].isdecimal()}
    if 0 < len(places) < len(changes):  # their list may be a default of what the other keys choose
        return override(override(scenario, {key: changes[key] for key in changes if key not in places}), places)
    data: dict[str, Any] = {key: getattr(scenario, key) for key in type(scenario).model_fields}
    changes = {full_key(key, value): plain(value, scenario.kinds) for key, value in changes.items()}
    for section, (choice, _) in CHOICES.items():  # a saved scenario names files by their whole paths
        if isinstance(name := changes.get(f"{section}.{choice}"), str):
            changes[f"{section}.{choice}"] = absolute(name)
    for section in {key.split(".", 1)[0] for key in changes if "." in key}:
        # untouched sections stay the objects they are
        if isinstance(data.get(section), BaseModel):
            data[section] = plain(data[section], scenario.kinds)
    # first what a section is, then its keys: so the order of the arguments does not matter
    for section, (choice, shared) in CHOICES.items():
        key, (*outer, last) = f"{section}.{choice}", section.split(".")
        if key not in changes:
            continue
        inside: Any = data
        old: Any = scenario
        for part in outer:
            inside, old = inside[part], getattr(old, part)
        if not isinstance(inside.get(last), dict):
            inside[last] = {}
        elif changes[key] != inside[last].get(choice):
            was = getattr(old, last)
            if key == "network.topology" and _has_own_links(changes[key]):
                shared = shared - {"bandwidth", "latency"}
            inside[last] = {k: inside[last][k] for k in shared if getattr(was, k) != _default(was, k)}
            if isinstance(was, RailOptimised):
                inside[last] |= {k: getattr(was, own) for k, own in INNER.get(str(changes[key]), {}).items()}
    for key in sorted(changes, key=lambda key: key.count(".")):
        _put(data, key.split("."), changes[key], key)
    return checked(type(scenario), data)


def _has_own_links(topology: Any) -> bool:
    """Whether a topology's name stands for one with links of its own; a wrong name is for its field to refuse."""
    try:
        return isinstance(topology, str) and getattr(NETWORK.class_of(topology), "has_own_links", False)
    except SimdistError:
        return False


def _default(settings: BaseModel, key: str) -> Any:
    return type(settings).model_fields[key].get_default(call_default_factory=True)


def _put(data: dict[str, Any], path: list[str], value: Any, key: str) -> None:
    *outer, last = path
    inner: Any = data
    for i, part in enumerate(outer):
        if inner.get(part) is None:  # a section that is off until one of its keys is set
            inner[part] = {}
        above, inner, section = inner, inner[part], ".".join(path[: i + 1])
        if isinstance(inner, list | tuple) and i == len(outer) - 1 and last.isdecimal():  # optimizer.betas.0
            if int(last) >= len(inner):
                raise InputError(f"{key}: got a place beyond {list(inner)}; expected less than {len(inner)}, from 0")
            inner = above[part] = list(inner)
        elif not isinstance(inner, dict):
            raise InputError(f"{key}: got a key inside of {section!r}, which is {inner!r}; expected {section}=VALUE")
    # workers are counted by whole numbers: compute.speeds.3
    inner[int(last) if last.isdecimal() else last] = value
