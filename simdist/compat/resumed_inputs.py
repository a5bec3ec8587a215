"""Checks that let a run started by simdist's first release resume, although defaults and data hashing have changed."""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from simdist.compat.checkpoint_manifests import read_original_scenario
from simdist.compat.scenario_comparison import _adopt, align_scenario
from simdist.compat.scenarios import upgrade_stored_scenario
from simdist.compat.transformers_runs import find_model_overrides, unpin_model
from simdist.results.config_diff import flatten_config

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
    aligned = copy.deepcopy(align_scenario(saved, wanted, defaults=True))
    if (original := read_original_scenario(run)) is not None:
        _adopt(aligned, original, [wanted], defaults=True)
    return unpin_model(aligned, wanted)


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
