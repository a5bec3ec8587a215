"""Flattening and comparison of scenarios and other nested data by dotted keys."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from simdist._src.base.url_redaction import redact_data


def flatten_config(data: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings to dotted keys, redacting credentials in the values.

    >>> flatten_config({"optimizer": {"name": "sgd", "lr": 0.1}, "seed": 0})
    {'optimizer.name': 'sgd', 'optimizer.lr': 0.1, 'seed': 0}
    """
    result: dict[str, Any] = {}
    for key, value in data.items():
        result |= (
            flatten_config(value, f"{prefix}{key}.")
            if isinstance(value, Mapping)
            else redact_data({f"{prefix}{key}": value})
        )
    return result


def flatten_with_indices(data: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Flatten ``data`` to dotted keys, also expanding every list that one of ``keys`` indexes into.

    >>> flatten_with_indices({"betas": [0.9, 0.95], "sizes": [1, 2]}, ["betas.0"])
    {'sizes': [1, 2], 'betas.0': 0.9, 'betas.1': 0.95}
    """
    result = flatten_config(data)
    for parent, _, _ in (key.rpartition(".") for key in keys):
        if isinstance(result.get(parent), list | tuple):
            result |= {f"{parent}.{at}": item for at, item in enumerate(result.pop(parent))}
    return result


def is_within(key: str, keys: Iterable[str]) -> bool:
    """Return whether a dotted key is among ``keys``, or in one of their sections."""
    return any(key == prefix or key.startswith(f"{prefix}.") for prefix in keys)


def format_value(value: Any) -> str:
    """Return a setting's value as it is written on the command line."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


def canonical_json(value: Any) -> str:
    """Serialize plain data to a string that ignores key order and treats 1 and 1.0 as equal.

    >>> canonical_json({"b": 1, "a": [True]}) == canonical_json({"a": [True], "b": 1.0})
    True
    """
    return json.dumps(_as_floats(value), sort_keys=True, default=str)


def _as_floats(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _as_floats(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_floats(item) for item in value]
    small = isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**53
    return float(value) if small else value


def diff_configs(one: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Return dotted key -> (value in ``one``, value in ``other``) for each difference; a missing key gives None.

    >>> diff_configs({"seed": 0, "optimizer": {"lr": 0.1}}, {"seed": 0, "optimizer": {"lr": 0.2}})
    {'optimizer.lr': (0.1, 0.2)}
    """
    first = flatten_config(one)
    second = flatten_config(other)
    keys = dict.fromkeys([*first, *second])
    differences = {key: (first.get(key), second.get(key)) for key in keys if first.get(key) != second.get(key)}
    # Sites are numbered in the order of this mapping's keys.
    prefix = "network.regions."
    before, after = ([key.removeprefix(prefix) for key in flat if key.startswith(prefix)] for flat in (first, second))
    if before != after and set(before) == set(after):
        differences["network.regions"] = (before, after)
    return differences


def describe_differences(stored: Mapping[str, Any], given: Mapping[str, Any], ignored: Collection[str]) -> list[str]:
    """Describe each setting that differs, except for the ``ignored`` keys and sections."""
    differences = diff_configs(stored, given).items()
    return [f"{key} {was!r}, now {now!r}" for key, (was, now) in differences if not is_within(key, ignored)]
