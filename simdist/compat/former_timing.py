"""Defaults of the timing model that have changed, which a repeated command undoes for a stored run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist.compat.scenario_comparison import upgrade_scenario
from simdist.compat.scenarios import pin_bucket_order
from simdist.files.folder_format import read_json_or_empty
from simdist.storage.config_diff import flatten_config

#: By dotted key: the last minor release with the former value, that value, and the one that replaced it.
_DEFAULTS: dict[str, tuple[int, Any, Any]] = {
    "overlap.communicators": (7, None, 2),
    "compute.fit": (7, 3, 4),
    "overlap.buckets": (8, 8, "auto"),  # in templates, examples and plans
}
#: What a plan of release 0.8 could take in place of its default overlap.
PLANNED_OVERLAPS = ({"overlap.buckets": 8}, {"overlap.buckets": 1}, {"overlap.policy": "fsdp"})


def find_former_timing(run: Path, saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides with which the settings ``wanted`` keep the times of ``run``, which has stored ``saved``."""
    environment = flatten_config(read_json_or_empty(run / "environment.json"))
    version = str(environment.get("versions.simdist"))
    changed = {key: pair for key, (last, *pair) in _DEFAULTS.items() if version.startswith(_list_prefixes(last))}
    if not changed:
        return {}
    was = flatten_config(pin_bucket_order(upgrade_scenario(saved)))
    now = flatten_config(wanted)
    return {key: was[key] for key, pair in changed.items() if key in was and [was[key], now.get(key)] == pair}


def _list_prefixes(last: int) -> tuple[str, ...]:
    return tuple(f"0.{minor}." for minor in range(last + 1))
