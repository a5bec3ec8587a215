"""Train the toy at the settings of every published comparison, and write its token multipliers. See README.md.

    python -m analysis.toy.measure runs/toy

Studies that ``multipliers.csv`` holds are not trained again, so repeating the command resumes it.
"""

from __future__ import annotations

import argparse
import csv
from collections import defaultdict
from pathlib import Path
from typing import Any

import simdist
from analysis.search.grid import describe_base
from analysis.toy.published import Method, list_published
from analysis.toy.tune import SHAPE
from simdist._src.extras.planner.contenders import MIN_STEPS, describe_toy_method
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.planned_studies import FEW_ROUNDS
from simdist._src.reports.compare.token_multipliers import measure_token_multipliers

MULTIPLIERS_FILE = Path(__file__).with_name("multipliers.csv")
SEEDS = (0, 1, 2)
#: By family, the published settings that its knobs do not express. SparseLoCo's paper keeps 3% of the elements.
_PUBLISHED_OVERRIDES = {"SparseLoCo": {"schedule.compression.k": 128}}


def count_steps(method: Method) -> int:
    """Return the steps that a planned study would give a method."""
    return max(MIN_STEPS, FEW_ROUNDS * method.knobs.every)


def list_studies() -> dict[tuple[int, int], dict[str, Any]]:
    """Return the overrides of the published methods by label, for each number of replicas and of steps."""
    studies: dict[tuple[int, int], dict[str, Any]] = defaultdict(dict)
    for published in list_published():
        method = published.method
        steps = count_steps(method)
        for trained in (Method("AdamW"), Method(published.baseline), method):
            overrides = describe_toy_method(trained.setting, SHAPE) | _PUBLISHED_OVERRIDES.get(trained.family, {})
            studies[method.replicas, steps][trained.setting.name] = overrides
    return studies


def read_multipliers() -> list[dict[str, str]]:
    """Return the rows of ``multipliers.csv``."""
    if not MULTIPLIERS_FILE.exists():
        return []
    with MULTIPLIERS_FILE.open(encoding="utf-8") as file:
        return [*csv.DictReader(file)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the folder of the runs")
    out = parser.parse_args().out
    rows = read_multipliers()
    for seed in SEEDS:
        for (replicas, steps), methods in sorted(list_studies().items(), key=lambda study: study[0][::-1]):
            key = {"replicas": str(replicas), "steps": str(steps), "seed": str(seed)}
            if any(key.items() <= row.items() for row in rows):
                continue
            folder = out / "-".join(key.values())
            base = describe_base(steps, sites=replicas)
            simdist.study(simdist.StudySettings(base=base, methods=methods, seeds=(seed,), target="baseline"), folder)
            for label, measured in measure_token_multipliers(compare([folder])).items():
                result = {"multiplier": f"{measured.shown:.4f}", "bound": measured.bound or ""}
                rows.append({"setting": label, **key, **result})
            with MULTIPLIERS_FILE.open("w", encoding="utf-8", newline="") as file:
                writer = csv.DictWriter(file, rows[0], lineterminator="\n")
                writer.writeheader()
                writer.writerows(rows)


if __name__ == "__main__":
    main()
