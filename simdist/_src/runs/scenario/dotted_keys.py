"""Dotted config keys such as ``optimizer.lr``: their canonical form, and checks for conflicting overrides."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.network.topology import Topology

_SOFTWARE_KEYS = frozenset({"software", "attention_kernel", "loss_chunks", "fused_optimizer", "contention"})
#: Maps each section to its selector key (which picks the class) and to the keys that all its classes share.
SECTION_SELECTORS: dict[str, tuple[str, frozenset[str]]] = {
    "workload": ("name", frozenset()),
    "workload.partition": ("name", frozenset({"shards", "seed"})),
    "optimizer": ("name", frozenset()),
    "optimizer.auxiliary": ("name", frozenset()),
    "optimizer.base": ("name", frozenset()),
    "optimizer.base.auxiliary": ("name", frozenset()),
    "schedule": ("name", frozenset()),
    "schedule.outer": ("name", frozenset()),
    "compression.replicas": ("name", frozenset()),
    "compression.shards": ("name", frozenset()),
    "attack": ("name", frozenset()),
    "privacy.noise": ("name", frozenset()),
    "network": ("topology", frozenset(Topology.model_fields) - {"topology"}),
    "overlap": ("policy", frozenset()),
    "engine": (
        "name",
        frozenset({"device", "threads", "deterministic", "other_arithmetic", "lockstep", "streaming", "driver_builds"}),
    ),
    # ``profile`` is not shared, because it was measured on a specific device.
    "compute": ("device", _SOFTWARE_KEYS | {"mfu", "mbu", "codec", "speeds", "groups", "stragglers"}),
    "compute.stragglers": ("name", frozenset()),
}

#: Maps each selector key to its section. Changing a selector resets the whole section.
_SECTION_OF = {f"{section}.{choice}": section for section, (choice, _) in SECTION_SELECTORS.items()}


def canonicalize_key(key: str, value: Any) -> str:
    """Return the canonical form of a key, expanding ``optimizer=muon`` to ``optimizer.name``."""
    if key == "losses" and isinstance(value, str | os.PathLike):
        return "losses.file"
    if key in SECTION_SELECTORS and isinstance(value, str):
        return f"{key}.{SECTION_SELECTORS[key][0]}"
    return key


def merge_overrides(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Return both sets of overrides, without the ``earlier`` keys that ``later`` sets, even inside a mapping."""
    leaves = tuple(f"{leaf}." for key, value in later.items() for leaf in _list_leaves(key, value))
    kept = {key: value for key, value in earlier.items() if not f"{canonicalize_key(key, value)}.".startswith(leaves)}
    return {**kept, **later}


def check_disjoint_keys(fixed: Mapping[str, Any], over: Mapping[str, Sequence[Any]]) -> None:
    """Raise InputError if a sweep varies a key (``over``) twice, or also sets it or its parent section in ``fixed``."""
    given = {leaf: f"--set {key}" for key, value in fixed.items() for leaf in _list_leaves(key, value)}
    seen: dict[str, str] = {}
    for key, values in over.items():
        name = canonicalize_key(key, next((value for value in values if not isinstance(value, str)), ""))
        option = seen.get(name) or next((given[other] for other in given if _overlap(name, other)), None)
        if option is not None:
            raise InputError(
                f"got both {option} and --over {key}, which set the same key; expected only one of them: give all "
                "values of a varied key with --over"
            )
        seen[name] = f"--over {key}"


def check_method_keys(
    methods: Mapping[str, Mapping[str, Any]], fixed: Mapping[str, Any], over: Mapping[str, Sequence[Any]]
) -> None:
    """Raise InputError if one of a sweep's compared methods sets a key that ``fixed`` or ``over`` sets for all.

    A method may still set the key's parent section: each can choose its ``optimizer`` while ``optimizer.lr`` is swept.
    """
    given = {_SECTION_OF.get(key, key): f"--set {key}" for key in fixed}
    given |= {_SECTION_OF.get(key, key): f"--over {key}" for key in over}
    for label, keys in methods.items():
        if "label" in keys:
            raise InputError(
                f"methods.{label}: got a 'label' key; expected none, because the method's name {label!r} is its label"
            )
        for key in ["label", *keys]:
            prefix = f"{_SECTION_OF.get(key, key)}."
            if option := next((given[other] for other in given if prefix.startswith(f"{other}.")), None):
                raise InputError(
                    f"got both {option} and {key} of method {label!r}, which set the same key; expected only one of "
                    "them"
                )


def _list_leaves(key: str, value: Any) -> list[str]:
    """Return the dotted keys of the leaves of ``value``, a scalar or nested mapping assigned to ``key``."""
    if not isinstance(value, Mapping) or not value:
        return [canonicalize_key(key, value)]
    return [leaf for name, inner in value.items() for leaf in _list_leaves(f"{key}.{name}", inner)]


def _overlap(one: str, other: str) -> bool:
    """Return whether two dotted keys are equal or one is a section that contains the other."""
    return f"{one}.".startswith(f"{other}.") or f"{other}.".startswith(f"{one}.")
