"""Tuning: every method's keys are chosen by the same search, the same budget, and the same seeds.

All trials are kept, a folder each with a run for every seed, and ``tuning.json`` says what came of them::

    {"metric": "final_val_loss", "methods": {LABEL: {"chosen": {KEY: VALUE}, "bracketed": {KEY: true}, "trials": [
        {"changes": {KEY: VALUE}, "seeds": [100], "losses": [2.5], "status": "done", "folder": "LABEL,lr=0.01"}]}}}

A loss is null where the run diverged; ``status`` is then ``diverged``. While a search is under way, nothing is chosen.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from simdist.compat.folder_format import find_run_folders
from simdist.compat.reruns import warn_of_reuse
from simdist.errors import InputError, RunError
from simdist.named_config import plain
from simdist.results.config_diff import as_named, canonical, flat
from simdist.results.io.output_folder import claimed, kind_of
from simdist.results.io.recorder import write_json
from simdist.results.io.schemas import read_steps, read_yaml
from simdist.runs.builders import build_job, build_task
from simdist.runs.observers import Board
from simdist.runs.sweep.naming import LABEL, folder_name, value_label
from simdist.runs.sweep.runner import CarryOut, Point, finished, read_summary, relabel, run_points, unlike_saved
from simdist.scenario import KINDS, Scenario, check_fits
from simdist.scenario.loading import override
from simdist.studies.grid import Grid
from simdist.studies.search import Ended, Found, Search, Trial
from simdist.studies.settings import Metric, TuningSettings

FILE = "tuning.json"
#: a trial is judged by its end, and validated only there
OF_TRIALS = {"evaluation.every": 0}


@dataclass(frozen=True)
class Candidate:
    """A method that is tuned.

    Attributes:
        scenario: with the method's own keys, and some value of those that are searched for.
        search: for the others; None: there are none.
        stored: existing trial folders, which may be named after a former label, by their canonical tuned values.
    """

    label: str
    scenario: Scenario
    search: Search | None
    stored: dict[str, str] = field(default_factory=dict)

    def folder(self, trial: Trial) -> str:
        """Return the name of a trial's folder."""
        name = folder_name({LABEL: self.label, **trial.changes})
        return name if name in self.stored.values() else self.stored.get(canonical(trial.changes), name)

    def point(self, trial: Trial, seed: int) -> Point:
        """Return the run of a trial on one seed."""
        changes = {**trial.changes, "seed": seed}
        scenario = override(self.scenario, {**OF_TRIALS, **changes})
        return Point(f"{self.folder(trial)}/seed={seed}", changes, scenario)

    def mixed(self, grids: Mapping[str, Sequence[Any]]) -> Iterator[str]:
        """Say where a fixed weight decay makes something else of each learning rate."""
        settings = flat(self.scenario.to_dict())
        for key, values in grids.items():
            decay = key.removesuffix(".lr") + ".weight_decay"
            if key.endswith(".lr") and settings.get(decay) and decay not in grids:
                least, most = (value * settings[decay] for value in (min(values), max(values)))
                yield (
                    f"{self.label}: {decay} is {settings[decay]:g} at every learning rate, and what acts is their "
                    f"product, {least:g} to {most:g}: tune it as well to tell the two apart"
                )


def candidates(base: Scenario, methods: Mapping[str, Mapping[str, Any]], tuning: TuningSettings) -> list[Candidate]:
    """Return the methods, after whatever would stop one of their runs before its first step was looked for.

    Raises:
        InputError: naming the method.
    """
    found = []
    folders: dict[str, str] = {}
    for label, keys in methods.items():
        if (other := folders.setdefault(folder_name({LABEL: label}), label)) != label:
            raise InputError(
                f"methods: got the labels {other!r} and {label!r}, whose runs would have the same folders; expected "
                "labels that differ in letters or digits"
            )
        try:
            over = tuning.grids(label)
            # an optimizer is none without its learning rate, which may come from a grid alone
            scenario = override(base, {**keys, **{key: values[0] for key, values in over.items()}, LABEL: label})
            task = build_task(scenario)
            scenario.schedule.program(build_job(scenario, task))
            grids = {}
            for key, values in over.items():
                # a model of another width has other parameters
                units = [] if key.startswith("workload") else task.units

                def checked(value: Any, key: str = key, units: Sequence[Any] = units, on: Scenario = scenario) -> None:
                    check_fits(override(on, {key: value}), units)

                for value in values:
                    checked(value)
                grids[key] = Grid.of(key, [plain(value, KINDS) for value in values], _without_error(checked))
        except InputError as error:
            raise InputError(f"method {label!r}: {error}") from None
        least = 1 + sum(len(grid.values) - 1 for grid in grids.values())
        if grids and least > tuning.trials:
            raise InputError(
                f"trials: got {tuning.trials}, where the grids of {label!r} take {least} by themselves; expected more, "
                "so that they can widen"
            )
        found.append(Candidate(label, scenario, Search(grids, tuning.seeds, tuning.trials) if grids else None))
    return found


def _without_error(check: Callable[[Any], None]) -> Callable[[Any], bool]:
    def fits(value: Any) -> bool:
        try:
            check(value)
        except InputError:
            return False
        return True

    return fits


def tune(
    methods: Sequence[Candidate],
    tuning: TuningSettings,
    out: Path,
    carry_out: CarryOut,
    board: Board | None = None,
    publish: Callable[[Path], None] = lambda path: None,
    after: int = 0,
) -> dict[str, Found]:
    """Choose each method's keys; what was tried before is not run again.

    Args:
        methods: as :func:`candidates` returns them; their searches go side by side.
        out: a new folder, or that of a tuning to go on with.
        carry_out: runs the trials, best with :class:`simdist.studies.early_stopping.StopDiverged` for its rule.
        board: hears how they go.
        publish: called with the folder of each trial's run that has ended.
        after: steps of the runs that follow the tuning, for the time that is left.

    Returns:
        what was found by label, for methods with anything to tune.

    Raises:
        InputError: for a folder that holds something else.
        RunError: when runs failed for another reason than their settings, or all settings of a method diverged.
    """
    board = board or Board()
    board.restart(open_end=True)
    searches = {one.label: (one, one.search) for one in methods if one.search is not None}
    with claimed(out, "tuning", several=True) as claim:
        warn_of_reuse(out)
        _adopt_trials(methods, tuning, out)
        with claim.beginning():
            _write(out, searches, tuning)
        for one, _ in searches.values():
            for line in one.mixed(tuning.grids(one.label)):
                board.say(line)
        while asked := {label: search.asked for label, (_, search) in searches.items() if search.asked}:
            left = [[one.scenario.steps * runs for runs in search.later] for one, search in searches.values()]
            board.foresee(*(after + sum(steps) for steps in zip(*left, strict=True)))
            points = {label: [searches[label][0].point(*one) for one in runs] for label, runs in asked.items()}
            outcomes = _carried_out(
                [point for some in points.values() for point in some], out, carry_out, board, publish
            )
            claim.check_place()
            for label, some in points.items():
                search = searches[label][1]
                search.answer([_ended(out / point.name, outcomes[point.name], tuning.metric) for point in some])
                if search.found is not None:
                    board.say(_told(label, search, tuning.trials))
            _write(out, searches, tuning)
    return {label: search.found for label, (_, search) in searches.items() if search.found is not None}


def find_method(run: Path, methods: Sequence[Candidate], tuning: TuningSettings, *, trial: bool) -> Candidate | None:
    """Return the method of a stored run: the one with its label, or else one that differs only in label."""
    label = read_yaml(run / "scenario.yaml").get(LABEL)
    if labeled := [method for method in methods if method.label == label]:
        return labeled[0]
    possible = [method for method in methods if method.search or not trial]
    # A method with fewer tuned keys is the more specific match.
    possible.sort(key=lambda method: len(tuning.grids(method.label)))
    return next((method for method in possible if not describe_mismatch(run, method, tuning, trial=trial)), None)


def describe_mismatch(run: Path, method: Candidate, tuning: TuningSettings, *, trial: bool) -> str:
    """Describe how a stored run differs from a method, apart from seed and tuned values; empty if it does not."""
    free = ("seed", *tuning.grids(method.label), *(OF_TRIALS if trial else ()))
    return unlike_saved(run, method.scenario.to_dict(), free)


def _adopt_trials(methods: Sequence[Candidate], tuning: TuningSettings, out: Path) -> None:
    """Assign stored trials to methods by their settings, so that renaming a method does not repeat its tuning."""
    for run in find_run_folders(out):
        if kind_of(run) != "run" or run.is_symlink() or run.parent.is_symlink():
            continue
        method = find_method(run, methods, tuning, trial=True)
        if method is not None and not describe_mismatch(run, method, tuning, trial=True):
            keys = tuning.grids(method.label)
            values = as_named(read_yaml(run / "scenario.yaml"), keys)
            if keys.keys() <= values.keys():
                method.stored.setdefault(canonical({key: values[key] for key in keys}), run.parent.name)
                relabel(run, method.label)


def _carried_out(
    points: Sequence[Point], out: Path, carry_out: CarryOut, board: Board, publish: Callable[[Path], None]
) -> dict[str, Mapping[str, Any]]:
    """Run the points that have no end yet, and return the summaries of all by name.

    Raises:
        RunError: when one failed, and not by its settings.
    """
    ready = [point for point in points if finished(out / point.name, point.scenario.to_dict(), or_diverged=True)]
    names = {point.name for point in ready}
    outcomes = run_points([point for point in points if point.name not in names], (), out, carry_out, board, publish)
    failed = [one for one in outcomes if one.status == "failed" and one.summary.get("status") != "diverged"]
    if failed:
        named = "\n".join(f"  {one.point.name}: {one.message}" for one in failed)
        raise RunError(
            f"{len(failed)} runs failed, so that nothing can be chosen; the same command tries them again:\n{named}"
        )
    summaries = {one.point.name: one.summary for one in outcomes}
    return summaries | {point.name: read_summary(out / point.name) for point in ready}


def _ended(folder: Path, summary: Mapping[str, Any], metric: Metric) -> Ended:
    """Return how a run ended, as a search hears it."""
    first = float(read_steps(folder / "steps.parquet")["train_loss"][0])
    loss = summary.get(metric) if summary["status"] == "done" else math.inf
    if loss is None:
        raise InputError(f"--metric: got {metric!r}, which {folder} has not measured; expected another one")
    return Ended(loss, first if math.isfinite(first) else math.inf)


def _told(label: str, search: Search, most: int) -> str:
    """Say what a method's search has come to.

    Raises:
        RunError: when that is nothing.
    """
    assert search.found is not None
    chosen, open_ends = search.found.chosen, [key for key, closed in search.found.bracketed.items() if not closed]
    if not math.isfinite(chosen.loss):
        raise RunError(
            f"{label}: all {len(search.trials)} settings that were tried diverged; expected a grid of smaller values, "
            "first of all of the learning rate"
        )
    values = ", ".join(f"{key}={value_label(value)}" for key, value in chosen.changes.items())
    known = f"not bracketed within {most}: {', '.join(open_ends)}" if open_ends else "bracketed"
    known += " on one seed" if len(chosen.ended) == 1 else ""
    return f"{label}: chosen {values} (loss {chosen.loss:.4f}; {len(search.trials)} settings tried, {known})"


def _write(out: Path, searches: Mapping[str, tuple[Candidate, Search]], tuning: TuningSettings) -> None:
    """Write down what is known."""
    methods = {}
    for label, (one, search) in searches.items():
        found = search.found
        methods[label] = {
            "chosen": found.chosen.changes if found else {},
            "bracketed": found.bracketed if found else {},
            "trials": [_row(trial, one.folder(trial)) for trial in search.trials if trial.ended],
        }
    settings = {"metric": tuning.metric, "seeds": list(tuning.seeds), "budget": tuning.trials}
    write_json(out / FILE, {**settings, "methods": methods})


def _row(trial: Trial, folder: str) -> dict[str, Any]:
    losses = [run.loss if math.isfinite(run.loss) else None for run in trial.ended.values()]
    status = "diverged" if None in losses else "done"
    return {"changes": trial.changes, "seeds": list(trial.ended), "losses": losses, "status": status, "folder": folder}
