"""Support for resuming a run of an earlier release, although keys, defaults and data hashing have changed."""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.compat.checkpoint_manifests import MIGRATION_FILE, OLD_FORMATS, read_original_scenario
from simdist.compat.exact_chunks import pin_exact_chunks, unpin_exact_chunks
from simdist.compat.former_timing import find_former_timing
from simdist.compat.import_paths import adopt_import_paths
from simdist.compat.padded_runs import adopt_padding
from simdist.compat.record_runs import LABELS_NOTE, adopt_weighting, keeps_equal_weights, matches_old_records_hash
from simdist.compat.scenario_comparison import _adopt, add_recent_keys, adopt_software, align_scenario
from simdist.compat.scenarios import upgrade_stored_scenario
from simdist.compat.transformers_runs import find_model_overrides, pin_model, unpin_model
from simdist.files.folder_format import read_json_or_empty
from simdist.storage.atomic import atomic_file, sync
from simdist.storage.config_diff import flatten_config

if TYPE_CHECKING:
    from simdist.storage.checkpoints import Checkpoint

CORPUS_NOTE = (
    "warning: the corpus files are unchanged, but this version orders or decodes them differently. The validation "
    "split can contain text that the completed steps trained on"
)
_TRAINING_SECTIONS = ("workload", "mesh", "optimizer", "compression", "wire")


def find_former_defaults(run: Path, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return overrides, by dotted key, that undo changed defaults when an old sweep's command is repeated.

    A checkpoint's state is valid only under the settings that wrote it, such as which side of a matrix Dion's low-rank
    basis is on.
    """
    original, pinned = read_original_scenario(run), find_model_overrides(run, wanted)
    if keeps_equal_weights(run, wanted):
        pinned["workload.average_tokens"] = False
    if original is None:
        return pinned
    aligned, now = flatten_config(align_scenario(original, wanted, defaults=True)), flatten_config(wanted)
    return pinned | {
        key: value
        for key, value in flatten_config(upgrade_stored_scenario(original)).items()
        if key.partition(".")[0] in _TRAINING_SECTIONS and key in now and value != now[key] == aligned.get(key)
    }


def align_point(run: Path, saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return a sweep run's ``saved`` config with legacy values replaced by their equivalents in ``wanted``.

    This lets a repeated sweep command recognize the run, even after resuming has rewritten its config.
    """
    aligned = unpin_exact_chunks(run, copy.deepcopy(align_scenario(saved, wanted, defaults=True)), wanted)
    for section, key in (dotted.split(".") for dotted in find_former_timing(run, saved, wanted)):
        aligned[section][key] = wanted[section][key]
    if (original := read_original_scenario(run)) is not None:
        _adopt(aligned, original, [wanted], defaults=True)
    return adopt_padding(run, adopt_weighting(run, unpin_model(aligned, wanted), wanted), wanted)


def explain_old_hash(
    written: float, workload: Mapping[str, Any], task: object, environment: Mapping[str, Any]
) -> str | None:
    """Return a note if a run's data is unchanged, although its release gave it another hash than ``task`` has.

    Args:
        written: the POSIX time at which the run's ``environment`` was written.
    """
    if matches_old_records_hash(written, task, environment):
        return LABELS_NOTE
    return CORPUS_NOTE if matches_old_corpus_hash(workload, environment.get("data_sha256")) else None


def matches_old_corpus_hash(workload: Mapping[str, Any], sha256: str | None) -> bool:
    """Return whether a local text corpus matches ``sha256`` as the first release hashed it: raw bytes in path order."""
    kind, _, location = str(workload.get("corpus")).partition(":")
    root = Path(location).expanduser()
    if kind != "file" or not root.exists():
        return False
    digest = hashlib.sha256(root.read_bytes() if root.is_file() else b"")
    for path in sorted(root.rglob("*"), key=Path.as_posix):
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(root).parts):
            data = path.read_bytes()
            with suppress(UnicodeDecodeError):
                if "\0" not in data.decode():
                    digest.update(data)
    return digest.hexdigest() == sha256


def upgrade_saved_scenario(checkpoint: Checkpoint, current: dict[str, Any]) -> dict[str, Any]:
    """Upgrade a checkpoint's config for comparison with ``current``, from which it takes keys added since then."""
    run = checkpoint.folder.parent.parent
    saved = pin_exact_chunks(run, pin_model(upgrade_stored_scenario(adopt_import_paths(checkpoint.scenario, current))))
    if checkpoint.format not in OLD_FORMATS:
        upgraded = adopt_software(add_recent_keys(saved), current)
        return adopt_padding(run, adopt_weighting(run, upgraded, current), current)
    # These keys can change on resume, so their current values say nothing about the completed steps.
    return _fill_missing({"accumulate": 1, "accumulate_sync": "last"} | saved, current)


def _fill_missing(saved: dict[str, Any], current: dict[str, Any]) -> dict[str, Any]:
    nested = [key for key in saved if isinstance(saved[key], dict) and isinstance(current.get(key), dict)]
    return current | saved | {key: _fill_missing(saved[key], current[key]) for key in nested}


def record_migration(checkpoint: Checkpoint, notes: list[str]) -> list[str]:
    """Record that a run resumes from an old-format checkpoint; return the ``notes`` not yet shown to the user."""
    path = checkpoint.folder.with_name(MIGRATION_FILE)
    reported = read_json_or_empty(path).get("notes", [])
    record = {"format": checkpoint.format, "step": checkpoint.step, "notes": notes, "scenario": checkpoint.scenario}
    with atomic_file(path) as draft:
        draft.write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")
        sync(draft)
    return [note for note in notes if note not in reported]
