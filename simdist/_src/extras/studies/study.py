"""Execution of a study: tune each method, train the best settings on new seeds, and simulate other networks.

All results go into one folder, and repeating the call resumes an interrupted study::

    study.yaml      the study's settings
    tuning/         all trials; tuning.json records the chosen settings
    runs/           the final runs at every token budget, as a sweep with its retimings
    rungs/NAME/     in place of those two, the folder of each rung, which is a study of its own
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.folder_format import RUNGS_FOLDER, find_run_folders
from simdist._src.base.machine.parallel_calls import has_cluster
from simdist._src.base.machine.signals import handle_signals
from simdist._src.extras.studies.budgets import bound_budgets, expand_budgets, list_budget_notes, train_budgets
from simdist._src.extras.studies.early_stopping import DivergenceStopper
from simdist._src.extras.studies.loading import STUDY_FILE
from simdist._src.extras.studies.neighbors import add_neighbors, add_stored_neighbors, choose_next_methods
from simdist._src.extras.studies.preflight import format_estimate, rehearse
from simdist._src.extras.studies.rung_folders import (
    check_removed_rungs,
    continue_tuning,
    list_plain_results,
    move_plain_results,
)
from simdist._src.extras.studies.rungs import expand_rungs, find_previous_rung
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.extras.studies.stale_results import check_existing_runs, check_existing_tuning, keep_other_study
from simdist._src.extras.studies.tuning import Candidate, build_candidates, tune
from simdist._src.extras.studies.validation import check_study, resolve_study_budgets
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.retime.runner import retime_runs
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.labels import join_labels
from simdist._src.runs.storage.output_folder import claim_folder, is_vacant
from simdist._src.runs.stored_defaults import StoredDefaults
from simdist._src.runs.sweep.failures import format_failures
from simdist._src.runs.sweep.launcher import open_launcher, use_cluster
from simdist._src.runs.sweep.runner import (
    Launcher,
    Point,
    PointOutcome,
    expand_sweep,
    is_point_finished,
    match_renamed,
)
from simdist._src.runs.sweep.speed_hint import suggest_faster_options
from simdist._src.runs.user_code import watch_user_code


@handle_signals()
@watch_user_code()
def run_study(
    study: StudySettings,
    out: Path,
    parallel: int | None = None,
    ray_address: str | None = None,
    *,
    board: SweepObserver | None = None,
    publish: Callable[[Path], None] = lambda path: None,
) -> list[PointOutcome]:
    """Run a study and save its results in ``out``, ready for a report.

    Args:
        out: a new folder, or an existing study folder to resume.
        parallel, ray_address: see :func:`simdist._src.runs.sweep.launcher.open_launcher`.
        board: receives progress updates, and the cost estimate of a new study or of its new rungs.
        publish: called with the folder of each finished run, including trials.

    Returns:
        The outcomes of the final runs, whose names are relative to :func:`get_run_folder`.

    Raises:
        InputError: if the study is invalid. Nothing has been trained in that case.
        RunError: if a run fails for a reason other than divergence. Repeat the call to resume.
    """
    board = board or SweepObserver()
    study = add_stored_neighbors(study, out)
    with use_cluster(ray_address, parallel), ExitStack() as session:
        while True:
            outcomes = _run_methods(study, out, parallel, ray_address, board, publish, session)
            if not (labels := choose_next_methods(study, out)):
                return outcomes
            board.print_line(f"A setting next to those trained could be faster. Adding {join_labels(labels)}.")
            study = add_neighbors(study, labels)


def _run_methods(
    study: StudySettings,
    out: Path,
    parallel: int | None,
    ray_address: str | None,
    board: SweepObserver,
    publish: Callable[[Path], None],
    session: ExitStack,
) -> list[PointOutcome]:
    """Run what is missing of a study's present methods. ``session`` keeps Ray open for further methods."""
    kept = _keep_stored_defaults(study.base, study.methods, study.tuning or TuningSettings(), out, board)
    base = StoredDefaults(out).apply_to_base(study.base)
    study = resolve_study_budgets(study.model_copy(update={"base": base, "methods": kept}), out)
    with ExitStack() as stack:
        rungs = expand_rungs(study) if study.rungs else []
        studies = {out / RUNGS_FOLDER / rung.name: rung.study for rung in rungs} or {out: study}
        methods = {folder: check_study(rung_study) for folder, rung_study in studies.items()}
        scenarios = [method.scenario for variants in methods.values() for method in variants]
        for note in [*(note for rung in rungs for note in rung.notes), *list_budget_notes(scenarios, study.budgets)]:
            board.print_line(note)
        carry_out = session.enter_context(open_launcher(scenarios, parallel=parallel, ray_address=ray_address))
        # A study that had no rungs before has the results of its base rung at the top.
        moved = [out / RUNGS_FOLDER / rung.name for rung in rungs if rung.is_base and list_plain_results(out)]
        if new := [folder for folder in studies if folder not in moved and is_vacant(folder)]:
            untried = [method for folder in new for method in methods[folder]]
            estimate = rehearse(study, untried, carry_out if has_cluster() else None)
            board.print_line(format_estimate(estimate, len(study.methods), parallel))
            if parallel is None and ray_address is None:
                board.show_speed_hint(suggest_faster_options(scenarios, estimate.runs[0], estimate.seconds[0]))
        claim = stack.enter_context(claim_folder(out, "study", several=True))
        # Check under the lock: another study may have written here during the dry run.
        check_removed_rungs(rungs, out)
        for folder, rung_study in studies.items():
            check_existing_runs(rung_study, methods[folder], out if folder in moved else folder)
        for folder in moved:
            move_plain_results(out, folder)
            board.print_line(f"The finished runs are now those of the rung {folder}")
        if not rungs:
            keep_other_study(study, methods[out], out / STUDY_FILE)
        with claim.initializing():
            write_text_atomically(out / STUDY_FILE, study.to_yaml())
        # This reuses the Ray session opened above.
        tuner = open_launcher(scenarios, parallel=parallel, ray_address=ray_address, rule=DivergenceStopper)
        run_trials = stack.enter_context(tuner)
        outcomes = []
        waiting = {}
        for index, (folder, rung_study) in enumerate(studies.items()):
            if rungs:
                board.print_line(f"Rung {folder.name}")
                previous = find_previous_rung(rungs[index], rungs[:index])
                rung_study = continue_tuning(rung_study, folder, folder.with_name(previous.name) if previous else None)
                methods[folder] = check_study(rung_study)
                with stack.enter_context(claim_folder(folder, "study", several=True)).initializing():
                    write_text_atomically(folder / STUDY_FILE, rung_study.to_yaml())
            waiting[folder / "runs"] = _tune_methods(rung_study, methods[folder], folder, run_trials, board, publish)
            # A single process finishes each rung first. Several train the final runs of all rungs together, and so
            # does the search for budgets, because rungs that differ in their mesh also share a target.
            is_sequential = ray_address is None and (parallel or 1) == 1 and study.budgets != "auto"
            if index == len(studies) - 1 or is_sequential:
                outcomes += _train_final_runs(study, waiting, get_run_folder(study, out), carry_out, board, publish)
                waiting = {}
    return outcomes


def get_run_folder(study: StudySettings, out: Path) -> Path:
    """Return the folder in or below which a study stores its final runs."""
    return out / (RUNGS_FOLDER if study.rungs else "runs")


def _tune_methods(
    study: StudySettings,
    methods: Sequence[Candidate],
    out: Path,
    run_trials: Launcher,
    board: SweepObserver,
    publish: Callable[[Path], None],
) -> Sweep:
    """Tune the methods of a study without rungs, and return the sweep of its final runs at budget 1."""
    results = {}
    if any(method.search for method in methods):
        fewest = (bound_budgets(method.scenario, study.budgets)[0] for method in methods)
        final_steps = len(study.seeds) * sum(budget.steps for scaled in fewest for budget in scaled)
        tuning = study.tuning or TuningSettings()
        results = tune(methods, tuning, out / "tuning", run_trials, board, publish, final_steps)
    chosen = {label: item.chosen.changes for label, item in results.items()}
    tuned_methods = {label: {**keys, **chosen.get(label, {})} for label, keys in study.methods.items()}
    return Sweep(name=study.name, base=study.base, methods=tuned_methods, over={"seed": list(study.seeds)})


def _train_final_runs(
    study: StudySettings,
    sweeps: Mapping[Path, Sweep],
    root: Path,
    carry_out: Launcher,
    board: SweepObserver,
    publish: Callable[[Path], None],
) -> list[PointOutcome]:
    """Train and retime the ``sweeps``, given by their folders at or below ``root``, at the study's budgets."""
    board.restart()
    for folder, sweep in sweeps.items():
        points = expand_budgets(expand_sweep(sweep), study.budgets, with_spares=True)
        renamed = match_renamed(points, sweep, folder)
        _check_tuned_values([renamed.get(point.name, point) for point in points], folder)
    outcomes = train_budgets(sweeps, study.budgets, root, carry_out, board, publish, is_study=True)
    _raise_on_failures(outcomes)
    _retime_runs(study, [root / item.point.name for item in outcomes if item.summary["status"] == "done"], board)
    return outcomes


@handle_signals()
@watch_user_code()
def run_tuning(
    base: Scenario,
    methods: Mapping[str, Mapping[str, Any]],
    tuning: TuningSettings,
    out: Path,
    parallel: int | None = None,
    ray_address: str | None = None,
    *,
    board: SweepObserver | None = None,
    publish: Callable[[Path], None] = lambda path: None,
) -> list[Candidate]:
    """Tune the given methods and return them with their finished searches.

    Args:
        base: the scenario that all methods share.
        methods: each method's overrides (dotted keys and values), by label.
        out: a new folder, or an existing tuning folder to resume.
        parallel, ray_address, board, publish: see :func:`run_study`.

    Raises:
        InputError: if the settings are invalid. Nothing has been trained in that case.
        RunError: if a trial fails, or all trials of a method diverge.
    """
    board = board or SweepObserver()
    tuning.check_size(methods)
    with use_cluster(ray_address, parallel):
        tuned = build_candidates(base, _keep_stored_defaults(base, methods, tuning, out, board), tuning)
        check_existing_tuning(tuning, tuned, out)
        scenarios = [method.scenario for method in tuned]
        with open_launcher(scenarios, parallel=parallel, ray_address=ray_address, rule=DivergenceStopper) as carry_out:
            tune(tuned, tuning, out, carry_out, board, publish)
    return tuned


def _keep_stored_defaults(
    base: Scenario, methods: Mapping[str, Mapping[str, Any]], tuning: TuningSettings, out: Path, board: SweepObserver
) -> dict[str, dict[str, Any]]:
    """Return the methods with the former defaults that the runs in ``out`` were started with, if any."""
    stored = StoredDefaults(out)
    kept = stored.apply_to_methods(base, methods, {label: tuning.grids(label) for label in methods})
    for note in stored.describe():
        board.print_line(note)
    return kept


def _check_tuned_values(expected: Sequence[Point], out: Path) -> None:
    """Raise InputError if existing final runs use hyperparameters other than those that tuning now selects."""
    stale: list[str] = []
    reason = ""
    names = {point.name for point in expected}
    for run in find_run_folders(out):
        if run.name not in names and not is_vacant(run):
            stale.append(str(run))
            reason = f"got {str(run)!r}, which contains a renamed method with different tuned values"
    for point in expected:
        try:
            is_point_finished(out / point.name, point.scenario.to_dict(), or_diverged=True)
        except InputError as error:
            stale, reason = [*stale, str(out / point.name)], reason or str(error).partition(";")[0]
    if stale:
        raise InputError(
            f"{reason}; expected the settings that tuning now selects: delete these {len(stale)} runs and rerun the "
            f"command: {shlex.join(['rm', '-r', *stale])}"
        )


def _raise_on_failures(outcomes: Sequence[PointOutcome]) -> None:
    """Raise RunError if any run failed. Divergence counts as a result, not a failure."""
    failed = [outcome for outcome in outcomes if outcome.summary.get("status") not in ("done", "diverged")]
    if failed:
        details = format_failures(failed)
        raise RunError(f"{len(failed)} of {len(outcomes)} runs failed; rerun the command to retry them:\n{details}")


def _retime_runs(study: StudySettings, runs: Sequence[Path], board: SweepObserver) -> None:
    if not study.networks:
        return
    for note in retime_runs(runs, study.networks):
        board.print_line(note)
    names = ", ".join(study.networks)
    board.print_line(f"Retimed {len(runs)} runs over {names}")
