"""The folders of a study's rungs, each an ordinary study in ``rungs/NAME``, and what later rungs read from them."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import RUNGS_FOLDER, find_run_folders
from simdist._src.extras.studies.loading import STUDY_FILE
from simdist._src.extras.studies.rungs import RungStudy
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.schemas import read_yaml
from simdist._src.runs.storage.tuning_file import read_tunings

_RESULT_FOLDERS = ("tuning", "runs")


def check_removed_rungs(rungs: Sequence[RungStudy], out: Path) -> None:
    """Raise InputError if ``out`` has results that belong to none of ``rungs``, which its report would include."""
    names = {rung.name for rung in rungs}
    removed = [folder for folder in out.glob(f"{RUNGS_FOLDER}/*") if folder.name not in names]
    removed = sorted(filter(find_run_folders, removed))
    if rungs and not any(rung.is_base for rung in rungs):
        removed += list_plain_results(out)
    if removed:
        raise InputError(
            f"rungs: {str(out)!r} contains runs of settings that are not among the study's rungs; add their rung, use "
            f"another --out, or delete them with `{shlex.join(['rm', '-r', *map(str, removed)])}`"
        )


def list_plain_results(out: Path) -> list[Path]:
    """Return the folders in ``out`` that a study without rungs has written."""
    return [out / name for name in _RESULT_FOLDERS if (out / name).is_dir()]


def move_plain_results(out: Path, folder: Path) -> None:
    """Move the results of a study that had no rungs to the ``folder`` of the rung with the same settings."""
    folder.mkdir(parents=True, exist_ok=True)
    write_text_atomically(folder / STUDY_FILE, (out / STUDY_FILE).read_text(encoding="utf-8"))
    for results in list_plain_results(out):
        results.rename(folder / results.name)


def continue_tuning(study: StudySettings, folder: Path, previous: Path | None) -> StudySettings:
    """Return a rung's study with searches that start from the best values in the folder of the ``previous`` rung.

    A search that has begun in ``folder`` keeps its start, so that inserting a rung changes no other.
    """
    if study.tuning is None:
        return study
    start: dict[str, Any] = dict(study.tuning.start)
    for record in read_tunings([previous]) if previous else ():
        start |= {label: tuned.chosen for label, tuned in record.data.methods.items()}
    if (folder / STUDY_FILE).is_file():
        stored = read_yaml(folder / STUDY_FILE).get("tuning") or {}
        begun = [label for record in read_tunings([folder]) for label in record.data.methods]
        start = {label: values for label, values in start.items() if label not in begun}
        start |= {label: values for label, values in stored.get("start", {}).items() if label in begun}
    grids = {label: study.tuning.grids(label) for label in study.methods if label in start}
    start = {label: {key: start[label][key] for key in grids[label] if key in start[label]} for label in grids}
    return study.model_copy(update={"tuning": study.tuning.model_copy(update={"start": start})})
