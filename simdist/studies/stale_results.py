"""What a study's folder holds from before the study was changed: no report may take it for what is asked for now."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from simdist.compat.folder_format import find_run_folders
from simdist.errors import InputError
from simdist.results.io.output_folder import kind_of, vacant
from simdist.results.io.run_reader import TUNING
from simdist.results.io.schemas import SavedScenario, read_json, read_yaml
from simdist.results.io.tuning_file import TuningFile
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.studies.tuning import Candidate, describe_mismatch, find_method


def check_earlier(study: StudySettings, methods: Sequence[Candidate], out: Path) -> None:
    """Make sure that the runs in a study's folder are its own: methods, seeds and networks may have been added since.

    Raises:
        InputError: naming all others at once, of which nothing is changed.
    """
    tuning = study.tuning or TuningSettings()
    stale: list[Path] = []
    strange: list[Path] = []
    why = ""
    runs = sorted(file.parent for file in (*out.glob("tuning/*/*/scenario.yaml"), *out.glob("runs/*/scenario.yaml")))
    results = [read_yaml(run / "scenario.yaml") for run in runs if run.parent == out / "runs" and not vacant(run)]
    taken = {(saved.get("label"), saved.get("seed")) for saved in results}
    for run in runs:
        if vacant(run):  # killed while it was being made: the next run takes its place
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
            strange += [run] if reported else []  # nobody reads the trials of a method that is gone
        elif unlike := describe_mismatch(run, method, tuning, trial=not reported):
            stale, why = [*stale, run if reported else run.parent], why or unlike
    if stale:
        raise InputError(
            f"got a changed study for {str(out)!r}, where {len(stale)} runs are of what it was before ({why}); "
            f"expected another --out, or none of them: the same command makes them anew after `{_removing(stale)}`"
        )
    if strange:
        raise InputError(
            f"got a study without {', '.join(run.name for run in strange)}, which {str(out / 'runs')!r} holds and a "
            f"report would compare; expected another --out, or these runs elsewhere, or `{_removing(strange)}`"
        )


def check_chosen(tuning: TuningSettings, methods: Sequence[Candidate], out: Path) -> None:
    """Make sure that a tuning's folder holds no choice that this tuning would not make anew: its file is replaced.

    Raises:
        InputError: naming what was chosen there.
    """
    if kind_of(out) != "tuning":
        return
    now = {method.label: tuning.grids(method.label) for method in methods}
    try:
        earlier = TuningFile.model_validate(read_json(out / TUNING, TuningFile)).methods
    except InputError:  # damaged: it is made anew from the trials
        return
    for label in earlier.keys() - now.keys():
        folders = {trial.folder for trial in earlier[label].trials}
        run = next((run for run in find_run_folders(out) if run.parent.name in folders), None)
        if run and (renamed := find_method(run, methods, tuning, trial=True)) and renamed.label not in earlier:
            now[label] = now[renamed.label]
    chosen = [(label, key) for label, one in earlier.items() for key in one.chosen]
    lost = [f"{key} of {label}" for label, key in chosen if key not in now.get(label, ())]
    if lost:
        raise InputError(
            f"--out: got {str(out)!r}, which says what was chosen for {', '.join(lost)}; expected a tuning of these as "
            "well, or another --out"
        )


def _removing(folders: Sequence[Path]) -> str:
    return shlex.join(["rm", "-r", *map(str, dict.fromkeys(folders))])
