"""Detection of stored runs that no longer match an edited study file, so that reports do not include them."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from simdist._src.base.errors import InputError, warn_caller
from simdist._src.base.files.folder_format import check_folder, find_run_folders
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.extras.studies.tuning import Candidate, describe_mismatch, find_method
from simdist._src.runs.storage.output_folder import detect_folder_kind, is_vacant, keep_variant
from simdist._src.runs.storage.run_reader import TUNING_FILE
from simdist._src.runs.storage.schemas import SavedScenario, read_json, read_yaml
from simdist._src.runs.storage.tuning_file import TuningFile


def check_existing_runs(study: StudySettings, methods: Sequence[Candidate], out: Path) -> None:
    """Check that the runs in a study folder match the study. Methods, seeds, networks and budgets may be added.

    Raises:
        InputError: if any run does not match. The message lists all such runs, and none is modified.
    """
    tuning = study.tuning or TuningSettings()
    stale: list[Path] = []
    orphaned: list[Path] = []
    reason = ""
    runs = sorted(
        file.parent for file in (*out.glob("tuning/*/*/scenario.yaml"), *out.glob("runs/[!.]*/scenario.yaml"))
    )
    results = [read_yaml(run / "scenario.yaml") for run in runs if run.parent == out / "runs" and not is_vacant(run)]
    taken = {(saved.get("label"), saved.get("seed")) for saved in results}
    for run in runs:
        if is_vacant(run):  # The run has no results, so the next run reuses the folder.
            continue
        saved = read_yaml(run / "scenario.yaml", SavedScenario)
        reported = run.parent == out / "runs"
        method = find_method(run, methods, tuning, trial=not reported)
        if (
            method is not None
            and reported
            and method.label != saved.get("label")
            and (method.label, saved.get("seed")) in taken
        ):
            method = None  # that method has runs of its own, so this one was removed, not renamed
        if method is None or (reported and saved.get("seed") not in study.seeds):
            orphaned += [run] if reported else []  # Reports ignore the trials of a removed method.
        elif mismatch := describe_mismatch(run, method, tuning, trial=not reported):
            stale, reason = [*stale, run if reported else run.parent], reason or mismatch
    if stale:
        raise InputError(
            f"{str(out)!r} contains {len(stale)} runs from an earlier version of this study ({reason}); use another "
            f"--out, or delete them with `{_format_rm_command(stale)}` and rerun the command"
        )
    if orphaned:
        raise InputError(
            f"{str(out / 'runs')!r} contains runs that are no longer in the study but would appear in its report: "
            f"{', '.join(run.name for run in orphaned)}; use another --out, move them, or delete them with "
            f"`{_format_rm_command(orphaned)}`"
        )


def keep_other_study(study: StudySettings, methods: Sequence[Candidate], file: Path) -> None:
    """Copy the study file of a locked folder, and warn, if none of the folder's trials belongs to ``study``.

    :func:`check_existing_runs` accepts such a folder, because a study that ended while tuning has no reported runs.
    """
    trials = [run for run in find_run_folders(file.parent) if not is_vacant(run)]
    tuning = study.tuning or TuningSettings()
    is_own = (find_method(run, methods, tuning, trial=run.parent != file.parent / "runs") for run in trials)
    if trials and not any(is_own):
        warn_caller(
            f"{file.parent} already holds the trials of another study. They are kept but not reported, and its "
            f"{file.name} is kept as {keep_variant(file).name}"
        )


def check_existing_tuning(tuning: TuningSettings, methods: Sequence[Candidate], out: Path) -> None:
    """Check that overwriting ``tuning.json`` would not drop results for methods or keys that are no longer tuned.

    Raises:
        InputError: if a result would be lost, or stored trials ran other code.
    """
    if detect_folder_kind(out) != "tuning":
        return
    check_folder(out)
    # The search would otherwise come upon stale trials one batch at a time.
    stale = {
        run.parent: mismatch
        for run in find_run_folders(out)
        if not is_vacant(run)
        and (method := find_method(run, methods, tuning, trial=True))
        and "the code of " in (mismatch := describe_mismatch(run, method, tuning, trial=True))
    }
    if stale:
        raise InputError(
            f"--out: got {str(out)!r}, which contains trials of another scenario ({next(iter(stale.values()))}); use "
            f"another --out, or delete them with `{_format_rm_command(list(stale))}` and rerun the command"
        )
    current = {method.label: tuning.grids(method.label) for method in methods}
    try:
        earlier = TuningFile.model_validate(read_json(out / TUNING_FILE, TuningFile)).methods
    except InputError:  # A corrupt file is rebuilt from the trials.
        return
    for label in earlier.keys() - current.keys():
        folders = {trial.folder for trial in earlier[label].trials}
        run = next((run for run in find_run_folders(out) if run.parent.name in folders), None)
        if run and (renamed := find_method(run, methods, tuning, trial=True)) and renamed.label not in earlier:
            current[label] = current[renamed.label]
    chosen = [(label, key) for label, result in earlier.items() for key in result.chosen]
    lost = [f"{key} of {label}" for label, key in chosen if key not in current.get(label, ())]
    if lost:
        raise InputError(
            f"--out: got {str(out)!r}, which contains tuning results for {', '.join(lost)}; tune these too, or use "
            "another --out"
        )


def _format_rm_command(folders: Sequence[Path]) -> str:
    return shlex.join(["rm", "-r", *map(str, dict.fromkeys(folders))])
