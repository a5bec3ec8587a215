"""A whole study: methods are tuned alike, then compared on fresh seeds, and priced under all networks.

One folder holds all of it, and the same call goes on wherever it was left::

    study.yaml      what was asked for
    tuning/         every setting that was tried; tuning.json says which was chosen
    runs/           the chosen settings on the seeds that are reported, a sweep with its re-timings
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.compat.folder_format import find_run_folders
from simdist.errors import InputError, RunError
from simdist.results.io.atomic import aside
from simdist.results.io.output_folder import claimed, vacant
from simdist.runs.observers import Board
from simdist.runs.retime.runner import reprice
from simdist.runs.sweep.grid import in_place
from simdist.runs.sweep.launcher import carrying_out
from simdist.runs.sweep.runner import Outcome, finished, match_renamed, points, run_sweep
from simdist.scenario import Scenario, Sweep
from simdist.studies.early_stopping import StopDiverged
from simdist.studies.loading import FILE
from simdist.studies.preflight import Outlook, rehearse
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.studies.stale_results import check_chosen, check_earlier
from simdist.studies.tuning import Candidate, candidates, tune
from simdist.studies.validation import check_study


def carry_out_study(
    study: StudySettings,
    out: Path,
    *,
    parallel: int | None = None,
    ray_address: str | None = None,
    board: Board | None = None,
    publish: Callable[[Path], None] = lambda path: None,
    begins: Callable[[Outlook], None] = lambda outlook: None,
) -> list[Outcome]:
    """Carry out a study; a report on ``out`` then compares its methods.

    Args:
        out: a new folder, or that of the study to go on with.
        parallel, ray_address: see :func:`simdist.runs.sweep.launcher.carrying_out`.
        board: hears how it goes.
        publish: called with the folder of each run that has ended, trials too.
        begins: hears what a new study will take, after all of it was checked.

    Returns:
        what became of the runs that are reported.

    Raises:
        InputError: before anything is trained.
        RunError: when runs failed by anything but their settings; the same call goes on.
    """
    board = board or Board()
    tuning = study.tuning or TuningSettings()
    methods = check_study(study)
    scenarios = [method.scenario for method in methods]
    with carrying_out(scenarios, parallel=parallel, ray_address=ray_address) as carry_out:
        if vacant(out):
            begins(rehearse(study, methods))
        with claimed(out, "study", several=True) as claim:
            check_earlier(study, methods, out)  # held: another study may have come and ended during the rehearsal
            with claim.beginning(), aside(out / FILE) as draft:
                draft.write_text(study.to_yaml(), encoding="utf-8")
            found = {}
            if any(method.search for method in methods):
                # on the Ray that is open already
                with carrying_out(scenarios, parallel=parallel, ray_address=ray_address, rule=StopDiverged) as trying:
                    after = len(study.seeds) * sum(method.scenario.steps for method in methods)
                    found = tune(methods, tuning, out / "tuning", trying, board, publish, after)
            chosen = {label: one.chosen.changes for label, one in found.items()}
            settled = {label: {**keys, **chosen.get(label, {})} for label, keys in study.methods.items()}
            sweep = Sweep(name=study.name, base=study.base, methods=settled, over={"seed": list(study.seeds)})
            _check_settled(sweep, out / "runs")
            board.restart()
            outcomes = run_sweep(sweep, out / "runs", carry_out, board=board, publish=publish, or_diverged=True)
            _check(outcomes)
            _price(study, [out / "runs" / one.point.name for one in outcomes if one.summary["status"] == "done"], board)
    return outcomes


def carry_out_tuning(
    base: Scenario,
    methods: Mapping[str, Mapping[str, Any]],
    tuning: TuningSettings,
    out: Path,
    *,
    parallel: int | None = None,
    ray_address: str | None = None,
    board: Board | None = None,
    publish: Callable[[Path], None] = lambda path: None,
) -> list[Candidate]:
    """Tune methods, and return them with their searches: what was tried, and what is chosen.

    Args:
        base: the scenario of all methods.
        methods: labels to what makes each method: dotted keys to values.
        out: a new folder, or that of the tuning to go on with.
        parallel, ray_address, board, publish: see :func:`carry_out_study`.

    Raises:
        InputError: before anything is trained.
        RunError: when nothing can be chosen.
    """
    tuned = candidates(base, methods, tuning)
    check_chosen(tuning, tuned, out)
    scenarios = [one.scenario for one in tuned]
    with carrying_out(scenarios, parallel=parallel, ray_address=ray_address, rule=StopDiverged) as carry_out:
        tune(tuned, tuning, out, carry_out, board, publish)
    return tuned


def _check_settled(sweep: Sweep, out: Path) -> None:
    """Raise InputError for runs of settings that were chosen before, naming them all."""
    stale: list[str] = []
    why = ""
    wanted = in_place(points(sweep), out)
    names = {point.name for point in (*wanted, *match_renamed(wanted, sweep, out).values())}
    for run in find_run_folders(out):
        if run.name not in names and not vacant(run):
            stale, why = [*stale, str(run)], f"got {str(run)!r}, which holds a renamed method with other tuned values"
    for point in wanted:
        try:
            finished(out / point.name, point.scenario.to_dict(), or_diverged=True)
        except InputError as error:
            stale, why = [*stale, str(out / point.name)], why or str(error).partition(";")[0]
    if stale:
        raise InputError(
            f"{why}; expected the settings that tuning chooses now: delete {len(stale)} runs, and the same command "
            f"makes them anew: {shlex.join(['rm', '-r', *stale])}"
        )


def _check(outcomes: Sequence[Outcome]) -> None:
    """Raise RunError for runs that failed, but for those that diverged: that is a result."""
    failed = [one for one in outcomes if one.summary.get("status") not in ("done", "diverged")]
    if failed:
        named = "\n".join(f"  {one.point.name}: {one.message}" for one in failed)
        raise RunError(f"{len(failed)} of {len(outcomes)} runs failed; the same command tries them again:\n{named}")


def _price(study: StudySettings, runs: Sequence[Path], board: Board) -> None:
    """Price runs under the study's networks."""
    if not study.networks:
        return
    notes = dict.fromkeys(note for run in runs for note in reprice(run, study.networks).notes)
    for note in notes:
        board.say(note)
    names = ", ".join(study.networks)
    board.say(f"Retimed {len(runs)} runs over {names}")
