"""The keys of a scenario that its user has set, even if to their defaults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from pydantic import BaseModel


@dataclass(frozen=True)
class GivenKeys:
    """The dotted keys of an overridden scenario, whose sections then count all their fields as set."""

    keys: frozenset[str] | None = field(default=None, compare=False)


def list_given_keys(scenario: BaseModel) -> frozenset[str]:
    """Return the dotted keys that were given to a scenario's constructors, in its file or as overrides."""
    keys = getattr(scenario, "_given", GivenKeys()).keys  # an older pickle has none
    return _list_keys(scenario) if keys is None else keys


def add_given_keys(original: BaseModel, changes: Mapping[str, Any]) -> GivenKeys:
    """Return the keys of the scenario ``original`` with the overrides ``changes``."""
    replaced = tuple(f"{key.removesuffix('.name')}." for key in changes)
    kept = (key for key in list_given_keys(original) if not key.startswith(replaced))
    return GivenKeys(_list_keys(changes).union(kept))


def _list_keys(value: Any, key: str = "") -> frozenset[str]:
    if isinstance(value, BaseModel):
        value = {name: getattr(value, name) for name in value.model_fields_set}
    if not isinstance(value, Mapping):
        return frozenset([key])
    return frozenset().union(*(_list_keys(part, f"{key}.{name}" if key else name) for name, part in value.items()))
