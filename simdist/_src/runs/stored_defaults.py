"""Continuation of a folder whose runs had other defaults than the command that is repeated on it has now."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import find_run_folders
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.given_keys import list_given_keys
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import get_server_rate
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.changed_defaults import (
    BUDGETS_SINCE,
    PARTLY_DEFAULT_KEYS,
    find_former_defaults,
    get_former_format,
)
from simdist._src.runs.storage.schemas import Environment, read_json, read_yaml


class StoredDefaults:
    """The settings of those runs in a folder that were started with former defaults.

    New runs in the folder get the same settings, so that they can be compared with the stored ones.
    """

    def __init__(self, folder: Path) -> None:
        self._runs: dict[str, dict[str, Any]] = {}
        self._formats: dict[str, int] = {}
        self._kept: dict[str, Any] = {}
        for run in find_run_folders(folder):
            with suppress(InputError):  # the command reports damage if it needs this run
                if started := get_former_format(read_json(run / "environment.json", Environment)):
                    name = str(run.relative_to(folder))
                    self._runs[name] = flatten_config(read_yaml(run / "scenario.yaml"))
                    self._formats[name] = started

    @property
    def keeps_budgets(self) -> bool:
        """Whether any run in the folder was started before studies had budgets by default."""
        return any(started < BUDGETS_SINCE for started in self._formats.values())

    def find_overrides(
        self, scenario: Scenario, name: str = "", given: Collection[str] | None = None
    ) -> dict[str, Any]:
        """Return the overrides that give ``scenario`` the former defaults of the most similar stored run.

        Args:
            name: the folder of the scenario's own run, if that is known.
            given: the dotted keys that keep their values; by default, all that the user has set.
        """
        if not self._runs:
            return {}
        settings = flatten_config(scenario.to_dict())
        if name not in self._runs:
            name = max(self._runs, key=lambda run: sum(self._runs[run].get(key) == settings[key] for key in settings))
        given = list_given_keys(scenario) if given is None else given
        explicit = {*given, *(["overlap.policy"] if scenario.overlap.model_fields_set else [])}
        former = find_former_defaults(
            self._runs[name], settings, get_server_rate(scenario.compute), self._formats[name]
        )
        overrides = {key: value for key, value in former.items() if key not in explicit - PARTLY_DEFAULT_KEYS}
        self._kept = self._kept | overrides
        return overrides

    def apply_to_base(self, base: Scenario) -> Scenario:
        """Return the base of a sweep or study with its former defaults, since every key in its file counts as set."""
        return override(base, copy(self).find_overrides(base))

    def apply_to_methods(
        self, base: Scenario, methods: Mapping[str, Mapping[str, Any]], tuned: Mapping[str, Mapping[str, list[Any]]]
    ) -> dict[str, dict[str, Any]]:
        """Return each method's overrides with its former defaults. ``tuned`` has its tuning grids by dotted key."""
        result = {label: dict(keys) for label, keys in methods.items()}
        for label, keys in result.items() if self._runs else ():
            first = keys | {key: values[0] for key, values in tuned[label].items()}
            keys |= self.find_overrides(override(base, {**first, "label": label}))
        return result

    def describe(self) -> list[str]:
        """Return a note on the overrides that were found, if there are any."""
        kept = ", ".join(f"{key}={value}" for key, value in self._kept.items())
        return [f"note: the folder continues with its stored {kept}; a new --out has the current defaults"] * bool(kept)
