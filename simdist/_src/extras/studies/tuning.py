"""Hyperparameter tuning with the same search, budget and seeds for every method.

Each trial is kept in its own folder, with one run per seed. ``tuning.json`` summarizes the results::

    {"metric": "final_val_loss", "methods": {LABEL: {"chosen": {KEY: VALUE}, "bracketed": {KEY: true}, "trials": [
        {"changes": {KEY: VALUE}, "seeds": [100], "losses": [2.5], "status": "done", "folder": "LABEL,lr=0.01"}]}}}

A diverged run has a null loss and gives its trial the status ``diverged``. ``chosen`` is empty until the search ends.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, RunError, join_first, warn_caller
from simdist._src.base.files.folder_format import find_run_folders
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.planner.checked_job import build_checked_job
from simdist._src.extras.studies.grid import TuningGrid
from simdist._src.extras.studies.search import CoordinateSearch, RunLosses, SearchResult, TuningTrial
from simdist._src.extras.studies.settings import Metric, TuningSettings
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.reruns import warn_of_reuse
from simdist._src.runs.scenario import KINDS, Scenario, check_fits
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config, flatten_with_indices
from simdist._src.runs.storage.output_folder import claim_folder, detect_folder_kind, is_vacant, keep_variant
from simdist._src.runs.storage.recorder import write_json
from simdist._src.runs.storage.schemas import read_json, read_steps, read_summary, read_yaml
from simdist._src.runs.storage.tuning_file import TuningFile
from simdist._src.runs.sweep.failures import format_failures
from simdist._src.runs.sweep.naming import LABEL, folder_name, value_label
from simdist._src.runs.sweep.runner import (
    Launcher,
    Point,
    diff_saved_scenario,
    find_finished_points,
    relabel,
    run_points,
)
from simdist._src.runs.sweep.shared_starts import inspect_model
from simdist._src.runs.user_code import pin_user_code

TUNING_RESULT_FILE = "tuning.json"
#: Overrides for all trials: only the final loss matters, so intermediate evaluations and the model are skipped.
TRIAL_OVERRIDES = {"evaluation.every": 0, "checkpoint.save_model": False}


@dataclass(frozen=True)
class Candidate:
    """A method to tune, with the state of its search.

    Attributes:
        scenario: the base scenario with the method's overrides and the first value of each tuned key.
        search: the search over the tuned keys, or None if there are none.
        stored: hyperparameter values (as canonical JSON) -> name of an existing trial folder, which may use an earlier
            label of the method.
        budget_steps: the ``steps`` of the method's reported runs at each token budget that its study may train.
    """

    label: str
    scenario: Scenario
    search: CoordinateSearch | None
    stored: dict[str, str] = field(default_factory=dict)
    budget_steps: tuple[int, ...] = ()

    def folder(self, trial: TuningTrial) -> str:
        """Return the name of a trial's folder."""
        name = folder_name({LABEL: self.label, **trial.changes})
        return name if name in self.stored.values() else self.stored.get(canonical_json(trial.changes), name)

    def point(self, trial: TuningTrial, seed: int) -> Point:
        """Return the sweep point that runs a trial on one seed."""
        changes = {**trial.changes, "seed": seed}
        scenario = override(self.scenario, {**TRIAL_OVERRIDES, **changes})
        return Point(f"{self.folder(trial)}/seed={seed}", changes, scenario)

    def weight_decay_warnings(self, grids: Mapping[str, Sequence[Any]]) -> Iterator[str]:
        """Yield a warning for each tuned learning rate whose weight decay is fixed, which confounds the two."""
        settings = flatten_config(self.scenario.to_dict())
        for key, values in grids.items():
            decay = key.removesuffix(".lr") + ".weight_decay"
            if key.endswith(".lr") and settings.get(decay) and decay not in grids:
                least, most = (value * settings[decay] for value in (min(values), max(values)))
                yield (
                    f"{self.label}: {decay} is fixed at {settings[decay]:g}, so the effective decay (lr x "
                    f"weight_decay) varies from {least:g} to {most:g}; tune it too to separate the two effects"
                )


def _check_program(from_shapes: bool, scenario: Scenario) -> Sequence[Any]:
    """Raise InputError unless the scenario's program can be built, and return its model's units."""
    if from_shapes:
        task, job = build_checked_job(scenario)
    else:
        task = build_task(scenario, hosts_workers=False)
        job = build_job(scenario, task)
    scenario.schedule.build_program(job)
    return task.units


def build_candidates(
    base: Scenario, methods: Mapping[str, Mapping[str, Any]], tuning: TuningSettings, from_shapes: bool = False
) -> list[Candidate]:
    """Validate each method and its hyperparameter grids, and return one ready-to-tune ``Candidate`` per method.

    Args:
        from_shapes: whether to build the models as ``simdist check`` does, because nothing will be trained.

    Raises:
        InputError: if a method or one of its grids is invalid.
    """
    result = []
    folders: dict[str, str] = {}
    for label, keys in methods.items():
        if (other := folders.setdefault(folder_name({LABEL: label}), label)) != label:
            raise InputError(
                f"methods: got the labels {other!r} and {label!r}, which map to the same folder name; expected labels "
                "that differ in letters or digits"
            )
        try:
            over = tuning.grids(label)
            # Apply the first grid values too: a required key such as the learning rate may be set only by a grid.
            scenario = override(base, {**keys, **{key: values[0] for key, values in over.items()}, LABEL: label})
            pin_user_code({**scenario.to_dict(), "grids": to_plain_data(over, KINDS)})
            built = inspect_model(partial(_check_program, from_shapes), scenario)
            grids = {}
            for key, values in over.items():
                # Changing the workload changes the parameters, so the existing units do not apply.
                units = [] if key.startswith("workload") else built
                for value in values:
                    check_fits(override(scenario, {key: value}), units)
                plain = [to_plain_data(value, KINDS) for value in values]
                grids[key] = TuningGrid.from_values(key, plain, partial(_fits, scenario, units, key))
            start = to_plain_data(tuning.start.get(label, {}), KINDS)
            override(scenario, start)
        except InputError as error:
            raise InputError(f"method {label!r}: {error}") from None
        min_trials = 1 + sum(len(grid.values) - 1 for grid in grids.values())
        if grids and min_trials > tuning.trials:
            raise InputError(
                f"trials: got {tuning.trials}, but the initial grids of {label!r} alone need {min_trials}; "
                "expected more, so that the grids can be extended"
            )
        search = CoordinateSearch(grids, tuning.seeds, tuning.trials, start) if grids else None
        result.append(Candidate(label, scenario, search))
    return result


def _fits(scenario: Scenario, units: Sequence[Any], key: str, value: Any) -> bool:
    try:
        check_fits(override(scenario, {key: value}), units)
    except InputError:
        return False
    return True


def tune(
    methods: Sequence[Candidate],
    tuning: TuningSettings,
    out: Path,
    carry_out: Launcher,
    board: SweepObserver | None = None,
    publish: Callable[[Path], None] = lambda path: None,
    after: int = 0,
) -> dict[str, SearchResult]:
    """Run the searches of all methods, reusing the trials that already exist in ``out``.

    Args:
        methods: the result of :func:`build_candidates`. Their searches advance together.
        out: a new folder, or an existing tuning folder to resume.
        carry_out: runs the trials, preferably with
            :class:`simdist._src.extras.studies.early_stopping.DivergenceStopper`.
        board: receives progress updates.
        publish: called with the folder of each finished run.
        after: total steps of the runs that follow tuning, used to estimate the remaining time.

    Returns:
        The search result of each method that has tuned keys, by label.

    Raises:
        InputError: if the folder contains other results.
        RunError: if a run fails for a reason other than divergence, or all configurations of a method diverge.
    """
    board = board or SweepObserver()
    board.restart(open_end=True)
    searches = {item.label: (item, item.search) for item in methods if item.search is not None}
    with claim_folder(out, "tuning", several=True) as claim:
        warn_of_reuse(out)
        others = _adopt_trials(methods, tuning, out)
        # Reject trials of other settings while tuning.json still describes them.
        first = [item.point(*run) for item, search in searches.values() for run in search.asked]
        find_finished_points(first, out, or_diverged=True)
        _keep_other_tuning(others, out)
        with claim.initializing():
            _write_results(out, searches, tuning)
        for item, _ in searches.values():
            for line in item.weight_decay_warnings(tuning.grids(item.label)):
                board.print_line(line)
        while pending := {label: search.asked for label, (_, search) in searches.items() if search.asked}:
            left = [
                [item.scenario.steps * runs for runs in search.remaining_runs] for item, search in searches.values()
            ]
            board.set_future_steps(*(after + sum(steps) for steps in zip(*left, strict=True)))
            points = {label: [searches[label][0].point(*item) for item in runs] for label, runs in pending.items()}
            outcomes = _run_trials(
                [point for batch in points.values() for point in batch], out, carry_out, board, publish
            )
            claim.check_not_moved()
            for label, batch in points.items():
                search = searches[label][1]
                search.answer([_read_losses(out / point.name, outcomes[point.name], tuning.metric) for point in batch])
                if search.result is not None:
                    board.print_line(_describe_result(label, search, tuning.trials))
            _write_results(out, searches, tuning)
    return {label: search.result for label, (_, search) in searches.items() if search.result is not None}


def find_method(run: Path, methods: Sequence[Candidate], tuning: TuningSettings, *, trial: bool) -> Candidate | None:
    """Return the method that a saved run belongs to: the one with the run's label, else one with the same settings."""
    label = read_yaml(run / "scenario.yaml").get(LABEL)
    if labeled := [method for method in methods if method.label == label]:
        return labeled[0]
    possible = [method for method in methods if method.search or not trial]
    # A method with fewer tuned keys is the more specific match.
    possible.sort(key=lambda method: len(tuning.grids(method.label)))
    return next((method for method in possible if not describe_mismatch(run, method, tuning, trial=trial)), None)


def describe_mismatch(run: Path, method: Candidate, tuning: TuningSettings, *, trial: bool) -> str:
    """Describe how a stored run differs from a method, apart from seed, budget and tuned values, or return ``""``."""
    free = ("seed", *tuning.grids(method.label), *(TRIAL_OVERRIDES if trial else ()))
    wanted = method.scenario.to_dict()
    if not trial and (steps := read_yaml(run / "scenario.yaml").get("steps")) in method.budget_steps:
        wanted = {**wanted, "steps": steps}
    return diff_saved_scenario(run, wanted, free)


def _adopt_trials(methods: Sequence[Candidate], tuning: TuningSettings, out: Path) -> list[Path]:
    """Assign stored trials to methods by their settings, so that renaming a method does not repeat its tuning.

    Returns:
        The runs that belong to none of the methods.
    """
    others = []
    for run in find_run_folders(out):
        if detect_folder_kind(run) != "run" or run.is_symlink() or run.parent.is_symlink():
            continue
        method = find_method(run, methods, tuning, trial=True)
        if method is not None and not describe_mismatch(run, method, tuning, trial=True):
            keys = tuning.grids(method.label)
            values = flatten_with_indices(read_yaml(run / "scenario.yaml"), keys)
            if keys.keys() <= values.keys():
                method.stored.setdefault(canonical_json({key: values[key] for key in keys}), run.parent.name)
                relabel(run, method.label)
        elif not is_vacant(run):
            others.append(run)
    return others


def _keep_other_tuning(others: Sequence[Path], out: Path) -> None:
    """Warn if ``tuning.json`` is about to be replaced although it describes the runs ``others``, and keep a copy."""
    file = out / TUNING_RESULT_FILE
    try:
        stored = TuningFile.model_validate(read_json(file, TuningFile)).methods
    except InputError:  # a new folder, or a damaged file that has nothing to keep
        return
    folders = list(
        dict.fromkeys(run.parent.name for run in others if read_yaml(run / "scenario.yaml").get(LABEL) in stored)
    )
    if not folders:
        return
    listed = {trial.folder for method in stored.values() for trial in method.trials}
    copy = f", and their results are kept as {keep_variant(file).name}" if listed.intersection(folders) else ""
    warn_caller(
        f"{out} already holds trials of other methods or settings ({join_first(folders, 3)}). They take no part in "
        f"this search{copy}; choose another --out to keep them apart"
    )


def _run_trials(
    points: Sequence[Point], out: Path, carry_out: Launcher, board: SweepObserver, publish: Callable[[Path], None]
) -> dict[str, Mapping[str, Any]]:
    """Run the unfinished points and return the summaries of all points by name.

    Raises:
        RunError: if a run fails for a reason other than divergence.
    """
    names = find_finished_points(points, out, or_diverged=True)
    outcomes = run_points([point for point in points if point.name not in names], (), out, carry_out, board, publish)
    failed = [
        outcome for outcome in outcomes if outcome.status == "failed" and outcome.summary.get("status") != "diverged"
    ]
    if failed:
        details = format_failures(failed)
        raise RunError(
            f"{len(failed)} runs failed, so tuning cannot continue; rerun the command to retry them:\n{details}"
        )
    summaries = {outcome.point.name: outcome.summary for outcome in outcomes}
    return summaries | {point.name: read_summary(out / point.name) for point in points if point.name in names}


def _read_losses(folder: Path, summary: Mapping[str, Any], metric: Metric) -> RunLosses:
    """Read a run's final metric and first-step loss for the search."""
    first = next((float(x) for x in read_steps(folder / "steps.parquet")["train_loss"] if not math.isnan(x)), math.inf)
    loss = summary.get(metric) if summary["status"] == "done" else math.inf
    if loss is None:
        raise InputError(f"--metric: got {metric!r}, which {folder} did not record; expected another metric")
    return RunLosses(loss, first if math.isfinite(first) else math.inf)


def _describe_result(label: str, search: CoordinateSearch, most: int) -> str:
    """Describe the result of a method's search in one line.

    Raises:
        RunError: if all trials diverged.
    """
    assert search.result is not None
    chosen, open_ends = search.result.chosen, [key for key, closed in search.result.bracketed.items() if not closed]
    if not math.isfinite(chosen.loss):
        raise RunError(
            f"{label}: all {len(search.trials)} trials diverged; try a grid of smaller values, starting with the "
            "learning rate"
        )
    values = ", ".join(f"{key}={value_label(value)}" for key, value in chosen.changes.items())
    status = f"not bracketed within {most} trials: {', '.join(open_ends)}" if open_ends else "bracketed"
    status += " on one seed" if len(chosen.results) == 1 else ""
    return f"{label}: chose {values} (loss {chosen.loss:.4f}; {len(search.trials)} trials, {status})"


def _write_results(
    out: Path, searches: Mapping[str, tuple[Candidate, CoordinateSearch]], tuning: TuningSettings
) -> None:
    """Write the current state of all searches to ``tuning.json``."""
    methods = {}
    for label, (method, search) in searches.items():
        found = search.result
        methods[label] = {
            "chosen": found.chosen.changes if found else {},
            "bracketed": found.bracketed if found else {},
            "trials": [_serialize_trial(trial, method.folder(trial)) for trial in search.trials if trial.results],
        }
    settings = {"metric": tuning.metric, "seeds": list(tuning.seeds), "budget": tuning.trials}
    write_json(out / TUNING_RESULT_FILE, {**settings, "methods": methods})


def _serialize_trial(trial: TuningTrial, folder: str) -> dict[str, Any]:
    losses = [run.loss if math.isfinite(run.loss) else None for run in trial.results.values()]
    status = "diverged" if None in losses else "done"
    return {
        "changes": trial.changes,
        "seeds": list(trial.results),
        "losses": losses,
        "status": status,
        "folder": folder,
    }
