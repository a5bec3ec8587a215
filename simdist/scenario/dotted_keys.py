"""Dotted keys of a scenario: which of them choose what a section is, and which speak of the same."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from simdist.compat.keys import DOTTED_KEYS
from simdist.errors import InputError
from simdist.network.topology import Topology

#: section -> the key that chooses what it is, and the keys that every choice shares
CHOICES: dict[str, tuple[str, frozenset[str]]] = {
    "workload": ("name", frozenset()),
    "optimizer": ("name", frozenset()),
    "schedule": ("name", frozenset()),
    "schedule.outer": ("name", frozenset()),
    "compression.replicas": ("name", frozenset()),
    "compression.shards": ("name", frozenset()),
    "attack": ("name", frozenset()),
    "network": ("topology", frozenset(Topology.model_fields) - {"topology"}),
    "overlap": ("policy", frozenset()),
    "engine": ("name", frozenset({"device", "threads", "chunk"})),
    # a profile is measured on a device
    "compute": ("device", frozenset({"mfu", "mbu", "codec", "speeds", "stragglers"})),
    "compute.stragglers": ("name", frozenset()),
}

#: the key that chooses what a section is, to that section: it says all of it anew
_SECTION_OF = {f"{section}.{choice}": section for section, (choice, _) in CHOICES.items()}


def full_key(key: str, value: Any) -> str:
    """Read ``optimizer=muon`` as ``optimizer.name=muon``."""
    return f"{key}.{CHOICES[key][0]}" if key in CHOICES and isinstance(value, str) else DOTTED_KEYS.get(key, key)


def check_apart(fixed: Mapping[str, Any], over: Mapping[str, Sequence[Any]]) -> None:
    """Raise InputError for a key that is both fixed and varied, itself or with its section, or varied by two names."""
    given = {leaf: f"--set {key}" for key, value in fixed.items() for leaf in _list_leaves(key, value)}
    seen: dict[str, str] = {}
    for key, values in over.items():
        name = full_key(key, next((value for value in values if not isinstance(value, str)), ""))
        option = seen.get(name) or next((given[other] for other in given if _overlap(name, other)), None)
        if option is not None:
            raise InputError(
                f"got both {option} and --over {key}, which speak of the same; expected one of them: what is varied "
                "gets all its values from --over"
            )
        seen[name] = f"--over {key}"


def check_methods(
    methods: Mapping[str, Mapping[str, Any]], fixed: Mapping[str, Any], over: Mapping[str, Sequence[Any]]
) -> None:
    """Raise InputError for a key of a method that is fixed or varied for all of them.

    A key inside of a section that a method gives as a whole may be: a learning rate for each of several optimizers.
    """
    given = {_SECTION_OF.get(key, key): f"--set {key}" for key in fixed}
    given |= {_SECTION_OF.get(key, key): f"--over {key}" for key in over}
    for label, keys in methods.items():
        if "label" in keys:
            raise InputError(f"methods.{label}: got a label inside; expected it in front only, which is {label!r}")
        for key in ["label", *keys]:
            whole = f"{_SECTION_OF.get(key, key)}."
            if option := next((given[other] for other in given if whole.startswith(f"{other}.")), None):
                raise InputError(
                    f"got both {option} and {key} of method {label!r}, which speak of the same; expected one of them"
                )


def _list_leaves(key: str, value: Any) -> list[str]:
    """Return the dotted keys that a value sets. The other keys of a section can still be varied."""
    if not isinstance(value, Mapping) or not value:
        return [full_key(key, value)]
    return [leaf for name, inner in value.items() for leaf in _list_leaves(f"{key}.{name}", inner)]


def _overlap(one: str, other: str) -> bool:
    """Whether two dotted keys are the same, or one is a section that the other is in."""
    return f"{one}.".startswith(f"{other}.") or f"{other}.".startswith(f"{one}.")
