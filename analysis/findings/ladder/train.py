"""Training of the ladder in parts, with every finished run appended to a table.

    python -m analysis.findings.ladder.train                                      # everything that the tables lack
    python -m analysis.findings.ladder.train --rung 0 1 --method "1-bit Muon"    # several parts can run at once

This trains the runs of ``simdist study design.py``, in an estimated 14 core-hours. It keeps no run folders, so any
clone can continue from the committed tables:

- ``trials.csv``: the first training loss and the final validation loss of every tuning trial.
- ``losses.csv``: the final validation loss of every seed and budget, at the tuned settings.

Losses are in nats per byte. The loss of a diverged run is ``inf``.
"""

from __future__ import annotations

import argparse
import csv
import json
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import simdist
from analysis.findings.ladder import design
from simdist import Scenario, StudySettings
from simdist._src.base.errors import Diverged
from simdist._src.extras.studies.rungs import RungStudy, expand_rungs, find_previous_rung
from simdist._src.extras.studies.search import RunLosses, SearchResult
from simdist._src.extras.studies.tuning import build_candidates

HERE = Path(__file__).parent


def read_rows(table: Path, **values: Any) -> list[dict[str, str]]:
    """Return the rows of a table that have the given values, or none if the table does not exist."""
    if not table.exists():
        return []
    with table.open(newline="", encoding="utf-8") as file:
        return [row for row in csv.DictReader(file) if all(row[key] == str(value) for key, value in values.items())]


def append_rows(table: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    """Append rows to a table, after a header if the table is new."""
    with table.open("a", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        if file.tell() == 0:
            writer.writeheader()
        writer.writerows(rows)


def tune_method(rungs: Sequence[RungStudy], label: str, folder: Path) -> SearchResult:
    """Return a method's search at the last of ``rungs``, and train the trials that the table in ``folder`` lacks."""
    rung = rungs[-1]
    tuning = rung.study.tuning
    assert tuning is not None
    if previous := find_previous_rung(rung, rungs[:-1]):
        start = tune_method(rungs[: rungs.index(previous) + 1], label, folder).chosen.changes
        tuning = tuning.model_copy(update={"start": {label: start}})
    (candidate,) = build_candidates(rung.study.base, {label: rung.study.methods[label]}, tuning)
    search = candidate.search
    assert search is not None
    table = folder / "trials.csv"
    while search.asked:
        answers = []
        for trial, seed in search.asked:
            key = {"rung": rung.name, "method": label, "settings": json.dumps(trial.changes), "seed": seed}
            if not read_rows(table, **key):
                losses = _train_trial(candidate.point(trial, seed).scenario)
                append_rows(table, [{**key, "first_loss": losses.first, "val_loss": losses.loss}])
            row = read_rows(table, **key)[0]
            answers.append(RunLosses(float(row["val_loss"]), float(row["first_loss"])))
        search.answer(answers)
    assert search.result is not None
    return search.result


def _train_trial(scenario: Scenario) -> RunLosses:
    with TemporaryDirectory() as scratch:
        try:
            run = simdist.run(scenario, out=Path(scratch, "run"), progress=False)
        except Diverged:
            return RunLosses(math.inf, math.inf)
        return RunLosses(run.summary["final_val_loss"], float(run.steps["train_loss"].dropna().iloc[0]))


def train_seeds(rung: RungStudy, label: str, tuned: Mapping[str, Any], folder: Path) -> None:
    """Train every budget of a method at its ``tuned`` settings, on the seeds that the table in ``folder`` lacks."""
    table = folder / "losses.csv"
    methods = {label: {**rung.study.methods[label], **tuned}}
    for seed in rung.study.seeds:
        key = {"rung": rung.name, "method": label, "settings": json.dumps(tuned), "seed": seed}
        if read_rows(table, **key):
            continue
        study = rung.study.model_copy(update={"methods": methods, "tuning": None, "seeds": (seed,)})
        with TemporaryDirectory() as scratch:
            runs = simdist.study(study, out=Path(scratch, "study"), progress=False)
            losses = {
                run.settings["steps"]: run.summary["final_val_loss"] if run.summary["status"] == "done" else math.inf
                for run in runs
            }
        append_rows(table, [{**key, "steps": steps, "val_loss": losses[steps]} for steps in sorted(losses)])


def train_ladder(study: StudySettings, folder: Path, indices: Collection[int], labels: Collection[str]) -> None:
    """Tune and train the given methods at the rungs with the given indices."""
    rungs = expand_rungs(study)
    for index in indices:
        for label in labels:
            tuned = tune_method(rungs[: index + 1], label, folder).chosen.changes
            train_seeds(rungs[index], label, tuned, folder)
            print(f"{rungs[index].name}: {label} is finished", flush=True)


def main() -> None:
    """Train the parts of the ladder that the command line selects."""
    study = design.study()
    indices = range(len(study.rungs))
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rung", type=int, nargs="+", choices=indices, default=indices, help="indices of rungs")
    parser.add_argument("--method", nargs="+", choices=study.methods, default=list(study.methods))
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    given = parser.parse_args()
    train_ladder(study, given.tables, given.rung, given.method)


if __name__ == "__main__":
    main()
