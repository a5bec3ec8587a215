"""Execution of a study: tune each method, train the best settings on new seeds, and simulate other networks.

All results go into one folder, and repeating the call resumes an interrupted study::

    study.yaml      the study's settings
    tuning/         all trials; tuning.json records the chosen settings
    runs/           the final runs at every token budget, as a sweep with its retimings
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.errors import InputError, RunError
from simdist.files.folder_format import find_run_folders
from simdist.machine.signals import handle_signals
from simdist.results.io.atomic import write_text_atomically
from simdist.results.io.output_folder import claim_folder, is_vacant
from simdist.runs.observers import SweepObserver
from simdist.runs.reruns import keep_stored_speeds
from simdist.runs.retime.runner import retime_run
from simdist.runs.sweep.branching import make_branching_launcher
from simdist.runs.sweep.failures import format_failures
from simdist.runs.sweep.grid import use_existing_folder_names
from simdist.runs.sweep.launcher import open_launcher
from simdist.runs.sweep.runner import Point, PointOutcome, expand_sweep, is_point_finished, match_renamed, run_sweep
from simdist.runs.user_code import watch_user_code
from simdist.scenario import Scenario, Sweep
from simdist.studies.budgets import expand_budgets, list_budget_notes
from simdist.studies.early_stopping import DivergenceStopper
from simdist.studies.loading import STUDY_FILE
from simdist.studies.preflight import StudyEstimate, rehearse
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.studies.stale_results import check_existing_runs, check_existing_tuning, keep_other_study
from simdist.studies.tuning import Candidate, build_candidates, tune
from simdist.studies.validation import check_study


@handle_signals()
@watch_user_code()
def run_study(
    study: StudySettings,
    out: Path,
    *,
    parallel: int | None = None,
    ray_address: str | None = None,
    board: SweepObserver | None = None,
    publish: Callable[[Path], None] = lambda path: None,
    begins: Callable[[StudyEstimate], None] = lambda outlook: None,
) -> list[PointOutcome]:
    """Run a study and save its results in ``out``, ready for a report.

    Args:
        out: a new folder, or an existing study folder to resume.
        parallel, ray_address: see :func:`simdist.runs.sweep.launcher.open_launcher`.
        board: receives progress updates.
        publish: called with the folder of each finished run, including trials.
        begins: called with the cost estimate of a new study, after validation.

    Returns:
        The outcomes of the final runs.

    Raises:
        InputError: if the study is invalid. Nothing has been trained in that case.
        RunError: if a run fails for a reason other than divergence. Repeat the call to resume.
    """
    board = board or SweepObserver()
    study = study.model_copy(update={"base": keep_stored_speeds(study.base, out, board.print_line)})
    tuning = study.tuning or TuningSettings()
    methods = check_study(study)
    scenarios = [method.scenario for method in methods]
    for note in list_budget_notes(scenarios, study.budgets):
        board.print_line(note)
    with open_launcher(scenarios, parallel=parallel, ray_address=ray_address) as carry_out:
        if is_vacant(out):
            begins(rehearse(study, methods))
        with claim_folder(out, "study", several=True) as claim:
            # Check under the lock: another study may have written here during the dry run.
            check_existing_runs(study, methods, out)
            keep_other_study(study, methods, out / STUDY_FILE)
            with claim.initializing():
                write_text_atomically(out / STUDY_FILE, study.to_yaml())
            results = {}
            if any(method.search for method in methods):
                # This reuses the Ray session opened above.
                with open_launcher(
                    scenarios, parallel=parallel, ray_address=ray_address, rule=DivergenceStopper
                ) as run_trials:
                    final_steps = len(study.seeds) * sum(sum(method.budget_steps) for method in methods)
                    results = tune(methods, tuning, out / "tuning", run_trials, board, publish, final_steps)
            chosen = {label: item.chosen.changes for label, item in results.items()}
            tuned_methods = {label: {**keys, **chosen.get(label, {})} for label, keys in study.methods.items()}
            sweep = Sweep(name=study.name, base=study.base, methods=tuned_methods, over={"seed": list(study.seeds)})
            points = use_existing_folder_names(expand_budgets(expand_sweep(sweep), study.budgets), out / "runs")
            renamed = match_renamed(points, sweep, out / "runs")
            stored = [renamed.get(point.name, point) for point in points]
            _check_tuned_values(stored, out / "runs")
            launch = make_branching_launcher(carry_out, stored) if study.budgets else carry_out
            board.restart()
            outcomes = run_sweep(
                sweep, out / "runs", launch, board=board, publish=publish, or_diverged=True, points=points
            )
            _raise_on_failures(outcomes)
            _retime_runs(
                study, [out / "runs" / item.point.name for item in outcomes if item.summary["status"] == "done"], board
            )
    return outcomes


@handle_signals()
@watch_user_code()
def run_tuning(
    base: Scenario,
    methods: Mapping[str, Mapping[str, Any]],
    tuning: TuningSettings,
    out: Path,
    *,
    parallel: int | None = None,
    ray_address: str | None = None,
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
    tuned = build_candidates(keep_stored_speeds(base, out, board.print_line), methods, tuning)
    check_existing_tuning(tuning, tuned, out)
    scenarios = [method.scenario for method in tuned]
    with open_launcher(scenarios, parallel=parallel, ray_address=ray_address, rule=DivergenceStopper) as carry_out:
        tune(tuned, tuning, out, carry_out, board, publish)
    return tuned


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
    notes = dict.fromkeys(note for run in runs for note in retime_run(run, study.networks).notes)
    for note in notes:
        board.print_line(note)
    names = ", ".join(study.networks)
    board.print_line(f"Retimed {len(runs)} runs over {names}")
