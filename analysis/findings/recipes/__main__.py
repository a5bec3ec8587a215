"""Run the compression recipe study on one core, for about six hours. Repeat the command to resume.

Usage: ``python -m analysis.findings.recipes [--quick]``

Each arm is a study folder below ``--out``. Its ``results`` folder gets each arm's CSV files as the arm finishes, and at
the end ``tables.md``, ``recipes.png`` and ``plans.csv``, which has the front's step times at real size.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import pandas as pd

import simdist
from analysis.findings.recipes import design, outcomes
from analysis.findings.token_budgets.arms import run_arm
from simdist.runs.estimate.one_site_run import plan_one_site
from simdist.scenario.overrides import override
from simdist.studies.loading import apply_quick_overrides
from simdist.workloads.presets import presets

MODELS = ("llama3.2-1b", "llama3-8b")
LINKS = ("100Mbit/s,30ms", "1Gbit/s,30ms", "10Gbit/s,30ms", "100Gbit/s,30ms")


def train_arms(out: Path, quick: bool) -> tuple[pd.DataFrame, dict[str, float]]:
    """Run or resume all arms, and return their rows and the exact arms' seconds per step on one site."""
    folders: dict[str, Path] = {}
    alone = {}
    for label, arm in design.build_arms().items():
        inherited = {}
        if arm.parent is not None:
            trials = pd.read_csv(folders[arm.parent] / "tuning.csv")
            inherited = json.loads(trials[trials.chosen].settings.iloc[0])
        study = design.build_study(label, inherited)
        study = apply_quick_overrides(study) if quick else study
        folders[label] = run_arm(study, label, out, out / "results", parallel=1)
        if label in design.EXACT:
            _, seconds = plan_one_site(override(study.base, arm.settings))
            alone[label] = seconds[-1] / study.base.steps
        print(f"{label}: wrote {folders[label]}", flush=True)
    return pd.concat([pd.read_csv(folder / "budgets.csv") for folder in folders.values()], ignore_index=True), alone


def plan_arms(labels: Sequence[str], quick: bool) -> Iterator[dict[str, Any]]:
    """Yield the plan of each arm on two sites of eight H100s, and of the exact arms on one."""
    for name in MODELS:
        model = presets.get(name).model
        arms = design.build_arms(model.width, model.tied)
        for label, link in (*product(labels, LINKS[:1] if quick else LINKS), *product(design.EXACT, [None])):
            settings = {**arms[label].settings, "wire.grads": "bf16", **({"workload.depth": 1} if quick else {})}
            # One site takes the same global batch.
            plan = simdist.plan(name, settings | {"accumulate": 1 if link else 2}, sites=2 if link else 1, link=link)
            yield {
                "model": name,
                "method": label,
                "link": link or outcomes.ALONE,
                "step_seconds": plan.step_seconds,
                "slow_link_bytes": plan.bottleneck_bytes_per_step,
                "fits": plan.memory.fits(),
            }


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, tabulate, draw and plan."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="by default runs/recipes, or runs/recipes-quick")
    parser.add_argument("--quick", action="store_true", help="a smoke test of four steps, whose figures mean nothing")
    options = parser.parse_args(arguments)
    out = options.out or Path("runs/recipes-quick" if options.quick else "runs/recipes")
    results = out / "results"
    runs, alone = train_arms(out, options.quick)
    (results / "tables.md").write_text("\n\n".join(outcomes.build_paragraphs(runs, alone)) + "\n", encoding="utf-8")
    outcomes.draw_figure(runs, alone, results / "recipes.png")
    endings = outcomes.summarize_endings(runs)
    labels = [*dict.fromkeys([design.BASELINE, design.LOCAL, *endings.index[endings.front]])]
    pd.DataFrame(plan_arms(labels, options.quick)).to_csv(results / "plans.csv", index=False, float_format="%.7g")
    print(f"Results: {results}")


if __name__ == "__main__":
    main()
