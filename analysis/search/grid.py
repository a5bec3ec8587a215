"""Train the grid of the check of the search, and write its token multipliers. See README.md.

    python -m analysis.search.grid runs/grid

Repeating the command resumes it.
"""

from __future__ import annotations

import argparse
import csv
from pathlib import Path

import simdist
from simdist._src.extras.planner.contenders import describe_toy, describe_toy_method
from simdist._src.extras.planner.families import FAMILIES, ModelShape, Setting
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.token_multipliers import measure_token_multipliers
from simdist._src.runs.sites import SiteLayout

MULTIPLIERS = Path(__file__).with_name("multipliers.csv")
SEEDS = (0, 1, 2)
STEPS = 768
#: The part of each family's ladder that is trained.
PARTS = {
    "AdamW": slice(1),
    "Muon": slice(1),
    "Orth-Dion": slice(6),
    "Encoded AdamW": slice(1, 2),
    "Encoded Muon": slice(4),
    "PowerSGD": slice(1),
    "DeMo": slice(1),
    "MuLoCo": slice(8),
    "SparseLoCo": slice(3),
    "Streaming DiLoCo": slice(3, 7),
    "Streaming Muon": slice(10),
}
#: The shape of both real models that matters to the toy: their embeddings are tied.
SHAPE = ModelShape(width=2048, has_head=False)


def list_grid() -> list[Setting]:
    """Return the settings of the grid, AdamW first."""
    return [setting for family in FAMILIES for setting in family.settings[PARTS.get(family.label, slice(0))]]


def describe_base(steps: int, sites: int = 4) -> dict[str, object]:
    """Return the toy that ``plan --study`` writes, at another length."""
    settings = {"wire.grads": "bf16", "wire.factors": "bf16"}
    [cluster] = build_plan_scenarios("llama3.2-1b", settings, {}, SiteLayout(sites, 8, "2Gbit/s,25ms")).values()
    return describe_toy(cluster) | {"steps": steps}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the folder of the runs")
    out = parser.parse_args().out
    methods = {setting.name: describe_toy_method(setting, SHAPE) for setting in list_grid()}
    rows = []
    for seed in SEEDS:  # each is a study of its own, whose target is that seed's loss with AdamW
        folder = out / f"seed-{seed}"
        settings = simdist.StudySettings(base=describe_base(STEPS), methods=methods, seeds=(seed,), target="baseline")
        simdist.study(settings, folder)
        measured = measure_token_multipliers(compare([folder]))
        rows += [(label, seed, f"{measured[label].value:.4f}") for label in methods]
        with MULTIPLIERS.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file, lineterminator="\n").writerows([("setting", "seed", "multiplier"), *rows])


if __name__ == "__main__":
    main()
