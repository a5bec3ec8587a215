"""Run the token budget study one method (arm) at a time, and write each arm's CSV files as soon as it finishes.

Usage: ``python -m analysis.findings.token_budgets.arms [ARM ...]``. Repeat the command to resume.

Each arm is a study folder of its own, so separate processes can run different arms; ``simdist report`` on their parent
compares them. ``ARM/budgets.csv`` has a row per seed and budget, with the run's final validation loss.
:mod:`analysis.findings.collect` describes ``ARM/tuning.csv``, and :mod:`analysis.findings.retime` writes the times.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pandas as pd

import simdist
from analysis.findings.collect import tuning
from scenarios import token_budget_study
from simdist import StudySettings
from simdist._src.extras.studies.loading import apply_quick_overrides
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.sweep.naming import LABEL, folder_name

HERE = Path(__file__).parent


def select_arm(study: StudySettings, label: str) -> StudySettings:
    """Return a study with only one of its methods."""
    search = study.tuning and study.tuning.model_copy(update={"methods": {label: dict(study.tuning.grids(label))}})
    return study.model_copy(update={"methods": {label: study.methods[label]}, "tuning": search})


def tabulate_run(run: Run) -> dict[str, Any]:
    """Return a run's row of ``budgets.csv``."""
    return {
        "method": run.scenario["label"],
        "seed": run.seed,
        "steps": run.scenario["steps"],
        "status": run.summary["status"],
        "val_loss": run.summary["final_val_loss"] if run.finished else None,
    }


def run_arm(study: StudySettings, label: str, out: Path, tables: Path, parallel: int | None = None) -> Path:
    """Run or resume one arm below ``out``, write its CSV files below ``tables``, and return their folder."""
    name = folder_name({LABEL: label})
    runs = simdist.study(select_arm(study, label), out / name, parallel=parallel)
    (tables / name).mkdir(parents=True, exist_ok=True)
    if (out / name / "tuning").exists():
        pd.DataFrame(tuning(out / name)).to_csv(tables / name / "tuning.csv", index=False)
    rows = [tabulate_run(run.record) for run in runs]
    pd.DataFrame(rows).to_csv(tables / name / "budgets.csv", index=False, float_format="%.7g")
    return tables / name


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms that the command line names, or all."""
    study = token_budget_study.study()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arms", nargs="*", metavar="ARM", help=f"by default all of: {', '.join(study.methods)}")
    parser.add_argument("--out", type=Path, help="the parent of the arms' folders; by default runs/NAME-arms")
    parser.add_argument("--parallel", type=int, help="the number of concurrent runs")
    parser.add_argument("--quick", action="store_true", help="a smoke test, whose CSV files stay below --out")
    options = parser.parse_args(arguments)
    if unknown := [label for label in options.arms if label not in study.methods]:
        parser.error(f"got the arms {unknown}; expected some of {[*study.methods]}")
    study = apply_quick_overrides(study) if options.quick else study
    out = options.out or Path("runs") / f"{study.name}-arms"
    for label in options.arms or study.methods:
        folder = run_arm(study, label, out, out / "csv" if options.quick else HERE, options.parallel)
        print(f"{label}: wrote {folder}", flush=True)


if __name__ == "__main__":
    main()
