"""Run the compression recipe study on one core, for about four hours. Repeat the command to resume.

Usage: ``python -m analysis.findings.recipes [--quick | --report]``

Each arm is a study folder below ``--out``. When all have finished, their results replace the files beside this one:

- ``budgets.csv``: a row per arm, seed, budget and bandwidth (see :mod:`analysis.findings.token_budgets.arms`).
- ``tuning.csv``: a row per tuning trial.
- ``one_site.csv``: the exact arms' seconds per step on one site.
- ``plans.csv``: step times at real size (see :mod:`analysis.findings.recipes.real_size`).

``--report`` only rewrites ``tables.md`` and the manual's figure from these files.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from analysis.findings.recipes import design, outcomes, real_size
from analysis.findings.recipes.figure import draw_figure
from analysis.findings.token_budgets.arms import run_arm
from simdist.runs.estimate.one_site_run import plan_one_site
from simdist.scenario.overrides import override
from simdist.studies.loading import apply_quick_overrides

HERE = Path(__file__).parent
FIGURE = HERE.parents[2] / "docs" / "images" / "recipes.png"


def train_arms(out: Path, results: Path, quick: bool) -> None:
    """Run or resume all arms below ``out``, and write all CSV files but the plans' to ``results``."""
    folders: dict[str, Path] = {}
    alone = []
    for label, arm in design.build_arms().items():
        inherited = {}
        if arm.parent is not None:
            trials = pd.read_csv(folders[arm.parent] / "tuning.csv")
            inherited = json.loads(trials[trials.chosen].settings.iloc[0])
        study = design.build_study(label, inherited)
        study = apply_quick_overrides(study) if quick else study
        folders[label] = run_arm(study, label, out, out / "results", parallel=1)
        if label in design.EXACT:
            seconds = plan_one_site(override(study.base, arm.settings)).seconds
            alone.append({"method": label, "step_seconds": seconds[-1] / study.base.steps})
        print(f"{label}: wrote {folders[label]}", flush=True)
    for name in ("budgets.csv", "tuning.csv"):
        files = [folder / name for folder in folders.values() if (folder / name).exists()]
        pd.concat(map(pd.read_csv, files)).to_csv(results / name, index=False)
    pd.DataFrame(alone).to_csv(results / "one_site.csv", index=False, float_format="%.7g")


def plan_front(results: Path, quick: bool) -> None:
    """Plan the baseline, MuLoCo and the recipes on the front at real size, and write ``plans.csv``."""
    endings = outcomes.summarize_endings(pd.read_csv(results / "budgets.csv"))
    labels = [design.BASELINE, design.LOCAL, *endings.index[endings.front | endings.recipe_front]]
    plans = real_size.plan_arms([*dict.fromkeys(labels)], quick)
    pd.DataFrame(plans).to_csv(results / "plans.csv", index=False, float_format="%.7g")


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
        plan_front(folder, options.quick)
    results = outcomes.StudyResults.read(folder)
    (folder / "tables.md").write_text(outcomes.format_tables(results), encoding="utf-8")
    draw_figure(results, folder / FIGURE.name if options.quick else FIGURE)
    print(f"Tables: {folder / 'tables.md'}")


if __name__ == "__main__":
    main()
