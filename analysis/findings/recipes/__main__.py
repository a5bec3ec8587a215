"""Run the compression recipe study on one core, for about four hours. Repeat the command to resume.

Usage: ``python -m analysis.findings.recipes [--quick | --report]``

Each arm is a study folder below ``--out``. When all have finished, their results replace the files beside this one:

- ``budgets.csv``: a row per arm, seed and budget (see :mod:`analysis.findings.token_budgets.arms`).
- ``tuning.csv``: a row per tuning trial.
- the times that :mod:`analysis.findings.retime` describes.

``--report`` only rewrites ``tables.md`` and the manual's figure from these files.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from analysis.findings.recipes import design, outcomes
from analysis.findings.recipes.figure import draw_figure
from analysis.findings.retime import time_recipes
from analysis.findings.token_budgets.arms import run_arm

HERE = Path(__file__).parent
FIGURE = HERE.parents[2] / "docs" / "images" / "recipes.png"


def train_arms(out: Path, results: Path, quick: bool) -> None:
    """Run or resume all arms below ``out``, and write their losses and trials to ``results``."""
    folders: dict[str, Path] = {}
    for label, arm in design.build_arms().items():
        inherited = {}
        if arm.parent is not None:
            trials = pd.read_csv(folders[arm.parent] / "tuning.csv")
            inherited = json.loads(trials[trials.chosen].settings.iloc[0])
        study = design.build_study(label, inherited, quick)
        folders[label] = run_arm(study, label, out, out / "results", parallel=1)
        print(f"{label}: wrote {folders[label]}", flush=True)
    for name in ("budgets.csv", "tuning.csv"):
        files = [folder / name for folder in folders.values() if (folder / name).exists()]
        pd.concat(map(pd.read_csv, files)).to_csv(results / name, index=False)


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, plan, tabulate and draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, help="by default runs/recipes, or runs/recipes-quick")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="a smoke test of four steps, whose files stay below --out")
    mode.add_argument("--report", action="store_true", help="train and plan nothing")
    options = parser.parse_args(arguments)
    out = options.out or Path("runs/recipes-quick" if options.quick else "runs/recipes")
    folder = out / "results" if options.quick else HERE
    if not options.report:
        train_arms(out, folder, options.quick)
        time_recipes(folder, options.quick)
    results = outcomes.StudyResults.read(folder)
    (folder / "tables.md").write_text(outcomes.format_tables(results), encoding="utf-8")
    draw_figure(results, folder / FIGURE.name if options.quick else FIGURE)
    print(f"Tables: {folder / 'tables.md'}")


if __name__ == "__main__":
    main()
