"""Discovery of the run and tuning folders below a path."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from simdist.results.io.schemas import read_summary

#: marks a folder of tuning trials (:mod:`simdist.results.io.tuning_file`)
TUNING_FILE = "tuning.json"


def find_unfinished(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders below ``paths`` that have no results: stopped, failed or still running."""
    return [folder for path in paths for folder, kind in find_result_folders(path) if kind == "unfinished"]


def find_result_folders(path: Path) -> list[tuple[Path, Literal["finished", "unfinished", "tuning"]]]:
    """Return (folder, kind) for each run folder and tuning folder at or below ``path``.

    The search does not descend into run folders. It descends into a tuning folder only if that is ``path`` itself,
    because tuning trials are not results of a study.
    """
    found: list[tuple[Path, Literal["finished", "unfinished", "tuning"]]] = []
    for name, subfolders, files in os.walk(path):
        folder = Path(name)
        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))  # skip hidden temporary folders
        if "scenario.yaml" in files:
            # An unreadable summary counts as finished, so that loading reports the error.
            finished = "summary.json" in files and read_summary(folder).get("steps", True)
            found.append((folder, "finished" if finished else "unfinished"))
            subfolders.clear()
        elif TUNING_FILE in files:
            found.append((folder, "tuning"))
            if folder != path:
                subfolders.clear()
    return found


def explain_missing_run(path: Path) -> str:
    """Return the error message for a path without a finished run."""
    expected = "expected a run folder (with scenario.yaml and summary.json) or a folder of runs"
    if not path.exists():
        return f"{path} does not exist; {expected}, as written by `simdist run` and `simdist sweep`"
    if not path.is_dir():
        return f"{path} is a file; {expected}" + (
            f": use {str(path.parent)!r}" if (path.parent / "summary.json").exists() else ""
        )
    if open_runs := find_unfinished([path]):
        return f"{path} holds no finished run: {open_runs[0]} has no summary.json with a step yet; {expected}"
    if trials := [folder for folder, kind in find_result_folders(path) if kind == "tuning"]:
        return f"{path} holds only tuning trials; to compare them, use {str(trials[0])!r}"
    if path.parent.name == "retimed":
        return f"{path} is a retiming of a run; {expected}: use {str(path.parent.parent)!r}"
    return f"{path} holds no run; {expected}"
