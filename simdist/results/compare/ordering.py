"""The runs of a sweep or a study in the order of its file: what comes first there, such as the baseline, comes first in
tables and legends.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from pydantic import Field

from simdist.errors import InputError
from simdist.results.config_diff import as_named, flat
from simdist.results.io.schemas import Saved, read_yaml


class SavedSweep(Saved):
    """What ``sweep.yaml`` varies."""

    methods: dict[str, Any] = Field(default_factory=dict)
    over: dict[str, list[Any]] = Field(default_factory=dict)


def asked_order(folder: Path) -> Callable[[Mapping[str, Any]], list[int]]:
    """Return a sort key for scenarios of a folder, by its ``sweep.yaml``; equal where that tells nothing apart."""
    asked = _asked(folder)
    labels, over = [*asked.get("methods", {})], asked.get("over", {})

    def place(scenario: Mapping[str, Any]) -> list[int]:
        settings, label = as_named(scenario, over), scenario.get("label")
        found = [labels.index(label) if label in labels else len(labels)]
        for key, values in over.items():
            fits = (at for at, value in enumerate(values) if _has(settings, key, value))
            found.append(next(fits, len(values)))
        return found

    return place


def asked_place(folder: Path, scenario: Mapping[str, Any]) -> int | None:
    """Return the place of a scenario's method among all that the folder's ``sweep.yaml`` names; None: it names none."""
    labels = [*_asked(folder).get("methods", {})]
    return labels.index(scenario["label"]) if scenario.get("label") in labels else None


def _asked(folder: Path) -> dict[str, Any]:
    """Return what ``sweep.yaml`` varies; nothing where there is none, or a broken one: only an order depends on it."""
    try:
        return read_yaml(folder / "sweep.yaml", SavedSweep)
    except InputError:
        return {}


def _has(settings: Mapping[str, Any], key: str, value: Any) -> bool:
    """Whether resolved settings have a value: a section may be given by its name, or with some of its keys."""
    if isinstance(value, Mapping):
        return flat({key: value}).items() <= settings.items()
    names = (key, *(f"{key}.{choice}" for choice in ("name", "topology", "policy")))
    return value in [settings[name] for name in names if name in settings]
