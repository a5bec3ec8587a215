"""Ordering of runs as in their sweep or study file, so that tables and legends follow the user's order."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.config_diff import flatten_config, flatten_with_indices
from simdist._src.runs.storage.schemas import FileSchema, SavedScenario, SavedSweep, read_yaml


def sweep_sort_key(folder: Path) -> Callable[[Mapping[str, Any]], list[int]]:
    """Return a sort key that orders scenarios as in the folder's ``sweep.yaml``; without one, all keys are equal."""
    sweep = read_optional_yaml(folder / "sweep.yaml", SavedSweep)
    labels, over = [*sweep.get("methods", {})], sweep.get("over", {})

    def place(scenario: Mapping[str, Any]) -> list[int]:
        settings, label = flatten_with_indices(scenario, over), scenario.get("label")
        indices = [labels.index(label) if label in labels else len(labels)]
        for key, values in over.items():
            fits = (at for at, value in enumerate(values) if _matches(settings, key, value))
            indices.append(next(fits, len(values)))
        return indices

    return place


def read_optional_yaml(file: Path, model: type[FileSchema] = SavedScenario) -> dict[str, Any]:
    """Read a sweep or study file. A missing or invalid one counts as empty, because its runs are still valid."""
    try:
        return read_yaml(file, model)
    except InputError:
        return {}


def _matches(settings: Mapping[str, Any], key: str, value: Any) -> bool:
    """Return whether a run's flattened ``settings`` have the swept ``value`` at ``key``.

    If ``key`` is a config section, ``value`` may be the implementation's name or a mapping of some of its keys.
    """
    if isinstance(value, Mapping):
        return flatten_config({key: value}).items() <= settings.items()
    names = (key, *(f"{key}.{choice}" for choice in ("name", "topology", "policy")))
    return value in [settings[name] for name in names if name in settings]
