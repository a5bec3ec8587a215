"""Manifests of checkpoint formats 1 to 3, and the record of their migration.

Formats 1 and 2 store a hash of the scenario instead of the scenario itself, which is recovered from the run's
``scenario.yaml``. Resuming rewrites that file, so ``checkpoints/migration.json`` keeps the original.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from simdist.compat.scenarios import infer_release
from simdist.errors import InputError
from simdist.files.folder_format import read_json_or_empty
from simdist.storage.schemas import read_yaml

OLD_FORMATS = (1, 2, 3)
MIGRATION_FILE = "migration.json"


def upgrade_manifest(manifest: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return the manifest of the checkpoint in ``folder`` with every key of the current format.

    Raises:
        InputError: if the scenario that wrote the checkpoint cannot be recovered.
    """
    if manifest["format"] not in (1, 2):
        return manifest
    run = folder.parents[1]
    path = run / "scenario.yaml"
    environment = read_json_or_empty(run / "environment.json")
    data_hash = environment.get("original_data_sha256", environment.get("data_sha256"))
    scenario = read_original_scenario(run)
    if scenario is not None and _hash_scenario(scenario, data_hash) == manifest["identity"]:
        return {**manifest, "scenario": scenario, "code": {}}
    raise InputError(
        f"The checkpoint {str(folder)!r} (format {manifest['format']}) does not match {path}. Nothing was changed. "
        "Restore that file, and use `simdist resume --set KEY=VALUE` to change settings"
    )


def read_original_scenario(run: Path) -> dict[str, Any] | None:
    """Return the config (scenario) with which a run wrote old-format checkpoints, or None if it wrote none."""
    if not (run / "checkpoints").is_dir():
        return None
    scenario = read_json_or_empty(run / "checkpoints" / MIGRATION_FILE).get("scenario") or read_yaml(
        run / "scenario.yaml"
    )
    return scenario if isinstance(scenario, dict) and infer_release(scenario) else None


def _hash_scenario(scenario: dict[str, Any], data_hash: str | None) -> str:
    settings = {key: value for key, value in scenario.items() if key not in ("engine", "checkpoint")}
    text = json.dumps({"scenario": settings, "data": data_hash}, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()
