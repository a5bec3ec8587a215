"""The format version of run folders, stored as ``format_version`` in ``environment.json`` and in files of settings.

The runs in one folder (a sweep, study or tuning) can differ in it, because different releases may have added them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.yaml_io import dump_yaml

#: Increase this when an earlier release would misread a new folder.
FORMAT_VERSION = 9
FORMAT_KEY = "format_version"
#: The folder of a study that holds its rungs, each of which is a study of its own.
RUNGS_FOLDER = "rungs"


class NewerFormatError(InputError):
    """A folder is intact, but needs a later release of simdist."""


def check_format(file: Path, contents: Mapping[str, Any]) -> None:
    """Raise :class:`NewerFormatError` if a stored file declares a format that this release cannot read."""
    version = contents.get(FORMAT_KEY)
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise NewerFormatError(
            f"{file}: got format_version {version}; expected at most {FORMAT_VERSION}. A newer simdist wrote this "
            "file: upgrade simdist to open it"
        )


def find_run_folders(folder: Path) -> list[Path]:
    """Return ``[folder]`` if it is a single run, or the run folders inside it if it is a sweep, study or tuning."""
    layouts = {
        "environment.json": [""],
        "sweep.yaml": ["[!.]*/"],
        "tuning.json": ["[!.]*/*/"],
        "study.yaml": [
            f"{rung}{results}" for rung in ("", f"{RUNGS_FOLDER}/*/") for results in ("runs/[!.]*/", "tuning/[!.]*/*/")
        ],
    }
    patterns = [pattern for mark, below in layouts.items() if (folder / mark).is_file() for pattern in below]
    return sorted(
        file.parent for pattern in patterns for file in folder.glob(f"{pattern}environment.json") if file.is_file()
    )


def find_ladder(folder: Path) -> Path | None:
    """Return the folder of the study that has ``folder`` as a rung, if there is one."""
    ladder = folder.parent.parent
    return ladder if folder.parent.name == RUNGS_FOLDER and (ladder / "study.yaml").is_file() else None


def check_folder(folder: Path) -> None:
    """Raise :class:`NewerFormatError` if any run in a folder has a newer format."""
    for run in find_run_folders(folder):
        file = run / "environment.json"
        check_format(file, read_json_or_empty(file))  # the reader of a damaged run reports the damage


def read_json_or_empty(file: Path) -> dict[str, Any]:
    """Return the JSON object in a stored file without validation, or an empty one if the file is missing or damaged."""
    try:
        contents = json.loads(file.read_bytes()) if file.is_file() else {}
    except OSError, ValueError, RecursionError:
        return {}
    return contents if isinstance(contents, dict) else {}


def dump_settings(settings: Mapping[str, Any]) -> str:
    """Return the YAML text of a file of settings, with the version that tells later releases what they mean."""
    return dump_yaml({FORMAT_KEY: FORMAT_VERSION, **settings})
