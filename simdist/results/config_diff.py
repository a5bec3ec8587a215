"""What differs between two scenarios, or other nested plain data, by dotted keys."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from simdist.credentials import redact_data


def flat(data: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested plain data by dotted keys.

    >>> flat({"optimizer": {"name": "sgd", "lr": 0.1}, "seed": 0})
    {'optimizer.name': 'sgd', 'optimizer.lr': 0.1, 'seed': 0}
    """
    found: dict[str, Any] = {}
    for key, value in data.items():
        found |= (
            flat(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": redact_data(value)}
        )
    return found


def as_named(data: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Return the same, but a list item by item where one of ``keys`` names a place in it.

    >>> as_named({"betas": [0.9, 0.95], "sizes": [1, 2]}, ["betas.0"])
    {'sizes': [1, 2], 'betas.0': 0.9, 'betas.1': 0.95}
    """
    found = flat(data)
    for whole, _, _ in (key.rpartition(".") for key in keys):
        if isinstance(found.get(whole), list | tuple):
            found |= {f"{whole}.{at}": item for at, item in enumerate(found.pop(whole))}
    return found


def canonical(value: Any) -> str:
    """Return a text that is equal for equal plain data: 1 and 1.0 are one number, and no order of keys counts.

    >>> canonical({"b": 1, "a": [True]}) == canonical({"a": [True], "b": 1.0})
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


def differing(one: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Return the dotted keys whose values differ, with both; None where one of the two has no such key.

    >>> differing({"seed": 0, "optimizer": {"lr": 0.1}}, {"seed": 0, "optimizer": {"lr": 0.2}})
    {'optimizer.lr': (0.1, 0.2)}
    """
    first, second = flat(one), flat(other)
    keys = dict.fromkeys([*first, *second])
    return {key: (first.get(key), second.get(key)) for key in keys if first.get(key) != second.get(key)}
