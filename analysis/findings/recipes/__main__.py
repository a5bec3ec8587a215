"""Run the compression recipe study on one core, for about five hours. Repeat the command to resume.

Usage: ``python -m analysis.findings.recipes [--quick | --report]``

Each arm is a study folder below ``--out``. Arms that are in the files beside this one are skipped, so delete the
CSV files to repeat the study:

- ``budgets.csv``: a row per arm, seed and budget (see :mod:`analysis.findings.token_budgets.arms`).
- ``tuning.csv``: a row per tuning trial.
- the times that :mod:`analysis.findings.retime` describes.

``--report`` only rewrites ``tables.md`` and the manual's figure from these files.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from analysis.findings.intervals.training import read_tuned_values, replace_rows
from analysis.findings.recipes import design, outcomes
from analysis.findings.recipes.figure import draw_figure
from analysis.findings.retime import list_methods, time_recipes
from analysis.findings.token_budgets.arms import run_arm

HERE = Path(__file__).parent
FIGURE = HERE.parents[2] / "docs" / "images" / "recipes.png"


def train_arm(label: str, out: Path, results: Path, quick: bool) -> None:
    """Run or resume an arm below ``out``, and add its trials and losses to the CSV files in ``results``."""
    parent = design.build_arms()[label].parent
    inherited = read_tuned_values(results)[parent] if parent else {}
    folder = run_arm(design.build_study(label, inherited, quick), label, out, out / "results", parallel=1)
    for name in ("tuning.csv", "budgets.csv"):  # The second marks the arm as finished.
        if (folder / name).exists():
            replace_rows(results / name, label, pd.read_csv(folder / name))


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, time, tabulate and draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, help="by default runs/recipes, or runs/recipes-quick")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="a smoke test of four steps, whose files stay below --out")
    mode.add_argument("--report", action="store_true", help="train and time nothing")
    options = parser.parse_args(arguments)
    out = options.out or Path("runs/recipes-quick" if options.quick else "runs/recipes")
    folder = out / "results" if options.quick else HERE
    if not options.report:
        for label in design.build_arms():
            if label not in list_methods(folder / "budgets.csv"):
                train_arm(label, out, folder, options.quick)
            print(f"{label}: in {folder / 'budgets.csv'}", flush=True)
        time_recipes(folder, options.quick, keep=True)
    results = outcomes.StudyResults.read(folder)
    (folder / "tables.md").write_text(outcomes.format_tables(results), encoding="utf-8")
    draw_figure(results, folder / FIGURE.name if options.quick else FIGURE)
    print(f"Tables: {folder / 'tables.md'}")


if __name__ == "__main__":
    main()
