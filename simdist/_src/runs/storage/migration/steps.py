"""The list of changes to the stored formats, and for each kind of stored data the function that applies them."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION
from simdist._src.runs.storage.migration import (
    checkpoint_manifests,
    precision,
    recordings,
    records,
    settings,
    torch_optimizers,
)

Kind = Literal["sweep", "settings", "environment", "summary", "recording", "pickle", "checkpoint"]

#: Each step edits, in place, the data of its kind whose format is below the given one.
STEPS: tuple[tuple[int, Kind, Callable[[dict[str, Any]], None]], ...] = (
    # By run-folder format. Formats 6 and 7 only added keys.
    (2, "settings", settings.keep_first_methods),
    (3, "settings", settings.keep_model_layout),
    (4, "settings", settings.keep_equal_batch_weights),
    (4, "recording", recordings.note_missing_operators),
    (5, "settings", settings.keep_encoded_padding),
    (5, "recording", recordings.note_missing_scopes),
    (5, "recording", recordings.note_missing_traffic),
    (8, "settings", settings.list_every_key),
    (8, "settings", settings.keep_auxiliary_optimizers),
    (8, "settings", settings.complete_sam_base),
    (8, "settings", settings.name_profiled_device),
    (8, "settings", settings.keep_nccl_gpu),
    (8, "environment", records.key_hashes_by_file),
    (8, "environment", settings.upgrade_former_meshes),
    (8, "summary", settings.upgrade_former_meshes),
    (8, "pickle", torch_optimizers.add_missing_attributes),
    (9, "settings", settings.keep_data_order),
    (9, "settings", settings.keep_eager_passes),
    (9, "sweep", precision.keep_overridden_precision),
    (9, "settings", precision.keep_precision),
    (9, "environment", records.keep_first_format),
    # By checkpoint format. Format 6 has its timing revision only since 0.10.0.
    (3, "checkpoint", checkpoint_manifests.recover_scenario),
    (4, "checkpoint", checkpoint_manifests.request_restacking),
    (7, "checkpoint", checkpoint_manifests.add_timing_revision),
)
#: The format of a summary or pickle that does not state one.
_LAST_UNMARKED_FORMAT = 7


def _apply_steps(kind: Kind, data: dict[str, Any], version: int) -> dict[str, Any]:
    for introduced, target, step in STEPS:
        if target == kind and version < introduced:
            step(data)
    return data


def upgrade_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a file of settings in the current format, without its version."""
    version = settings.infer_settings_format(stored)
    upgraded = {key: value for key, value in stored.items() if key != FORMAT_KEY}
    if version >= FORMAT_VERSION:
        return upgraded
    upgraded = _apply_steps("sweep", copy.deepcopy(upgraded), version)
    if _apply_steps("settings", settings.get_section(upgraded, "base") or upgraded, version) is not upgraded:
        settings.upgrade_overrides(upgraded, version)
    return upgraded


def upgrade_environment(stored: dict[str, Any]) -> dict[str, Any]:
    """Upgrade and return the valid contents of an ``environment.json``, with its format and numerics revision."""
    # Formats 1 and 2 stored neither number, and had the numerics revision of their own.
    version = stored.get(FORMAT_KEY, 2 if "scenario_sha256" in stored else 1)
    return _apply_steps("environment", {FORMAT_KEY: version, "numerics_revision": version, **stored}, version)


def upgrade_summary(stored: dict[str, Any]) -> dict[str, Any]:
    """Upgrade and return the valid contents of a ``summary.json``."""
    return _apply_steps("summary", stored, _LAST_UNMARKED_FORMAT)


def find_recording_gaps(environment: Mapping[str, Any]) -> dict[str, str]:
    """Return a note for each of ``operators``, ``scopes`` and ``traffic`` that a run's recording lacks.

    >>> [*find_recording_gaps({"format_version": 4})]
    ['scopes', 'traffic']
    """
    return _apply_steps("recording", {}, environment.get(FORMAT_KEY, FORMAT_VERSION))


def upgrade_pickle(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade and return the pickled state of an optimizer of :mod:`simdist.optim`, without its version."""
    return _apply_steps("pickle", state, state.pop(FORMAT_KEY, _LAST_UNMARKED_FORMAT))


def upgrade_manifest(stored: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the manifest of the checkpoint in ``folder`` with every key of the current format.

    Raises:
        InputError: if the scenario that wrote the checkpoint cannot be recovered.
    """
    manifest = _apply_steps("checkpoint", {**stored, "folder": folder, "needs_restacking": False}, stored["format"])
    if isinstance(manifest["scenario"], dict):  # otherwise the reader reports it
        manifest["scenario"] = upgrade_settings(manifest["scenario"])
    return manifest
