"""Training of the interval study's arms, and the CSV files that keep their losses.

- ``losses.csv``: a row per arm, seed and budget, with the final validation loss. ``batches`` counts 1,024 tokens.
- ``tuning.csv``: a row per tuning trial (see :mod:`analysis.findings.collect`).

Losses do not depend on the network or on overlap, so these files hold no times.
"""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd

import simdist
from analysis.findings.collect import tuning
from analysis.findings.intervals import design
from simdist._src.runs.sweep.naming import LABEL, folder_name


def read_tuned_values(results: Path) -> dict[str, dict[str, float]]:
    """Return the values that each finished arm chose, by label."""
    if not (results / "tuning.csv").exists():
        return {}
    trials = pd.read_csv(results / "tuning.csv")
    return {trial.method: json.loads(trial.settings) for trial in trials[trials.chosen].itertuples()}


def train_arm(arm: design.Arm, out: Path, results: Path, quick: bool = False) -> None:
    """Run or resume an arm below ``out``, and add it to the CSV files in ``results``."""
    folder = out / folder_name({LABEL: arm.label})
    runs = simdist.study(design.build_study(arm, read_tuned_values(results), quick), folder, parallel=1)
    losses = [
        {
            "method": arm.label,
            "seed": run.record.seed,
            "batches": run.record.scenario["steps"] * arm.accumulate,
            "status": run.summary["status"],
            "val_loss": run.summary["final_val_loss"] if run.record.finished else None,
        }
        for run in runs
    ]
    replace_rows(results / "losses.csv", arm.label, pd.DataFrame(losses))
    # This file marks the arm as finished, so it comes last.
    replace_rows(results / "tuning.csv", arm.label, pd.DataFrame(tuning(folder)))


def replace_rows(file: Path, label: str, rows: pd.DataFrame) -> None:
    """Write a method's rows to a CSV file, and keep those of the other methods."""
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.exists():
        earlier = pd.read_csv(file)
        rows = pd.concat([earlier[earlier.method != label], rows])
    rows.to_csv(file, index=False, float_format="%.7g")
