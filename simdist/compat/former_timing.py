"""Defaults of the timing model that changed after release 0.7, which a repeated command undoes for a stored run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist.compat.scenario_comparison import upgrade_scenario
from simdist.compat.scenarios import pin_bucket_order
from simdist.files.folder_format import read_json_or_empty
from simdist.results.config_diff import flatten_config

_VERSIONS = tuple(f"0.{minor}." for minor in range(8))
#: By dotted key, the value that keeps the times of those versions, and the current default.
_DEFAULTS: dict[str, tuple[Any, Any]] = {"overlap.communicators": (None, 2), "compute.fit": (3, 4)}


def find_former_timing(run: Path, saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides with which the settings ``wanted`` keep the times of ``run``, which has stored ``saved``."""
    environment = flatten_config(read_json_or_empty(run / "environment.json"))
    if not str(environment.get("versions.simdist")).startswith(_VERSIONS):
        return {}
    was = flatten_config(pin_bucket_order(upgrade_scenario(saved)))
    now = flatten_config(wanted)
    return {key: was[key] for key, pair in _DEFAULTS.items() if key in was and (was[key], now.get(key)) == pair}
