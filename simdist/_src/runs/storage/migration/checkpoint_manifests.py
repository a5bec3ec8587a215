"""The manifests of the checkpoints of earlier releases.

Formats 1 and 2 store a hash of the scenario instead of the scenario itself, which is recovered from the run's
``scenario.yaml``. Resuming rewrites that file, so ``checkpoints/migration.json`` keeps the original.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import read_json_or_empty
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.runs.storage.atomic import atomic_file, sync

_MIGRATION_FILE = "migration.json"


def recover_scenario(manifest: dict[str, Any]) -> None:
    """Add the scenario whose hash the manifest has.

    Raises:
        InputError: if the run's ``scenario.yaml`` is no longer that scenario.
    """
    folder = manifest["folder"]
    run = folder.parents[1]
    environment = read_json_or_empty(run / "environment.json")
    data_hash = environment.get("original_data_sha256", environment.get("data_sha256"))
    scenario = _read_original_scenario(run)
    if _hash_scenario(scenario, data_hash) != manifest["identity"]:
        raise InputError(
            f"The checkpoint {str(folder)!r} (format {manifest['format']}) does not match {run / 'scenario.yaml'}. "
            "Nothing was changed. Restore that file, and use `simdist resume --set KEY=VALUE` to change settings"
        )
    manifest |= {"scenario": scenario, "code": {}}


def request_restacking(manifest: dict[str, Any]) -> None:
    """Have :mod:`.migration.checkpoint_states` convert the workers' states, which needs their model."""
    manifest["needs_restacking"] = True


def add_timing_revision(manifest: dict[str, Any]) -> None:
    """Add revision 0, which stands for an unknown one: a run may have been resumed by several releases."""
    manifest.setdefault("timing_revision", 0)


def _read_original_scenario(run: Path) -> dict[str, Any]:
    recorded = read_json_or_empty(run / "checkpoints" / _MIGRATION_FILE).get("scenario")
    return recorded if isinstance(recorded, dict) else read_stored_scenario(run)


def read_stored_scenario(run: Path) -> dict[str, Any]:
    """Return a run's ``scenario.yaml`` without validation or upgrade, or an empty dict if it is damaged."""
    try:
        stored = parse_yaml(read_text(run / "scenario.yaml", "the run's scenario", "YAML file"), str(run))
    except InputError:  # the command reports the damage if it needs the file
        return {}
    return stored if isinstance(stored, dict) else {}


def keep_original_scenario(run: Path) -> None:
    """Copy the scenario that the checkpoints of formats 1 and 2 need, before resuming rewrites ``scenario.yaml``."""
    path = run / "checkpoints" / _MIGRATION_FILE
    manifests = map(read_json_or_empty, run.glob("checkpoints/step-*/manifest.json"))
    if not path.exists() and any(manifest.get("format") in (1, 2) for manifest in manifests):
        with atomic_file(path) as draft:
            draft.write_text(json.dumps({"scenario": _read_original_scenario(run)}, indent=1) + "\n", encoding="utf-8")
            sync(draft)


def _hash_scenario(scenario: dict[str, Any], data_hash: str | None) -> str:
    settings = {key: value for key, value in scenario.items() if key not in ("engine", "checkpoint")}
    text = json.dumps({"scenario": settings, "data": data_hash}, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()
