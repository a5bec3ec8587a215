"""Warnings for commands that repeat or extend runs from a simdist version that can compute different losses."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from simdist._src.base.errors import InputError, join_first, warn_caller
from simdist._src.base.files.folder_format import check_folder, find_run_folders
from simdist._src.runs.storage.numerics import NUMERICS_REVISION, NumericsWarning, describe_corrections
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.schemas import Environment, read_json


def warn_of_rerun(source: str | Path) -> None:
    """Warn if rerunning a stored run, sweep or study can give different losses, because simdist has changed since.

    Args:
        source: what a training command was given: a folder, a YAML file or a Python file.

    Raises:
        NewerFormatError: if a later release stored it.
    """
    path = Path(source)
    folder = path.parent if path.name in ("scenario.yaml", "sweep.yaml", "study.yaml") else path
    check_folder(folder)
    if affected := _find_other_revisions(find_run_folders(folder)):
        revisions = _describe(affected.values())
        warn_caller(f"{source} was stored under {revisions}. New losses can differ from the old ones", NumericsWarning)


def warn_of_reuse(folder: Path) -> None:
    """Warn if a sweep or tuning folder holds earlier runs whose losses this release can compute differently."""
    if affected := _find_other_revisions(find_run_folders(folder)):
        listed = join_first([str(run.relative_to(folder)) for run in affected], 3)
        warn_caller(
            f"{folder} holds runs ({listed}) of {_describe(affected.values())}. They are kept, but are not "
            "comparable with new runs. Choose another --out to train all of them under one revision",
            NumericsWarning,
        )


def _find_other_revisions(runs: Iterable[Path]) -> dict[Path, int]:
    """Return the numerics revision of each trained run that began under another than the current one."""
    revisions = {}
    for run in runs:
        with suppress(InputError):  # the command reports damage if it needs this run
            revision = read_json(run / "environment.json", Environment)["numerics_revision"]
            if revision != NUMERICS_REVISION and detect_folder_kind(run) == "run":
                revisions[run] = revision
    return revisions


def _describe(revisions: Collection[int]) -> str:
    listed = " and ".join(map(str, sorted({*revisions})))
    corrections = describe_corrections(min(revisions))
    return f"numerics revision {listed}; this simdist has revision {NUMERICS_REVISION} ({corrections})"
