"""The ladder's token multipliers and registered tests, for every method whose seeds are all in ``losses.csv``.

python -m analysis.findings.ladder.outcomes
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean

import numpy as np
import pandas as pd

from analysis.findings.ladder import design
from simdist import StudySettings
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.reports.compare.loss_metrics import value_at_targets
from simdist._src.reports.compare.multiplier import TokenMultiplier

HERE = Path(__file__).parent


def measure_multipliers(losses: pd.DataFrame, study: StudySettings) -> dict[str, TokenMultiplier]:
    """Return the multipliers that a report would give, from one rung's rows of ``losses.csv``.

    All methods have the same global batch, so their tokens are proportional to their steps.
    """
    by_method = {label: losses[losses.method == label] for label in study.methods}
    finished = {label: rows for label, rows in by_method.items() if set(rows.seed) == set(study.seeds)}
    baseline = finished.pop(next(iter(study.methods)), None)
    if baseline is None:
        return {}
    steps = sorted(set(baseline.steps))[sorted(study.budgets).index(1)]
    target = baseline[baseline.steps == steps].val_loss.mean()
    needed = _measure_method(baseline, target, 1.0)
    assert needed.bound is None, "every seed of the baseline must pass its mean loss between two budgets"
    return {label: _measure_method(rows, target, needed.value) for label, rows in finished.items()}


def _measure_method(rows: pd.DataFrame, target: float, baseline_steps: float) -> TokenMultiplier:
    by_seed = {}
    for seed in sorted(set(rows.seed)):
        own = rows[rows.seed == seed]
        curve = {"val_loss": own.val_loss.to_numpy()}
        (steps,) = value_at_targets(curve, own.steps.to_numpy(), np.array([target]), "validation")
        by_seed[seed] = float(steps / baseline_steps)
    mean = geometric_mean(min(value, rows.steps.max() / baseline_steps) for value in by_seed.values())
    if math.inf in by_seed.values():
        return TokenMultiplier(math.inf, by_seed, "budgets", "lower", mean)
    if rows[rows.steps == rows.steps.min()].val_loss.min() < target:
        return TokenMultiplier(mean, by_seed, "budgets", "upper", mean)
    return TokenMultiplier(mean, by_seed, "budgets")


def measure_deficits(multipliers: Mapping[str, TokenMultiplier]) -> list[float]:
    """Return Orth-Dion's multiplier over Muon's for each seed, or an empty list if either method is unfinished."""
    muon = multipliers.get("1-bit Muon")
    orth_dion = multipliers.get("4-bit Orth-Dion")
    if muon is None or orth_dion is None:
        return []
    return [value / muon.by_seed[seed] for seed, value in orth_dion.by_seed.items()]


def describe_trend(smallest: Sequence[float], largest: Sequence[float]) -> str:
    """Return how the deficit changes from the seeds of the smallest model to those of the largest."""
    if max(largest) < min(smallest):
        return "shrinks"
    return "grows" if min(largest) > max(smallest) else "neither shrinks nor grows"


def check_bands(multipliers: Mapping[str, TokenMultiplier]) -> dict[str, bool]:
    """Return whether each method's multiplier is known to be within its registered band."""
    holds = {}
    for label, multiplier in multipliers.items():
        low, high = design.REGISTERED_BANDS[label]
        holds[label] = multiplier.bound is None and low <= multiplier.value <= high
    return holds


def main() -> None:
    """Print a Markdown table of the multipliers, and the results of the registered tests."""
    study = design.study()
    losses = pd.read_csv(HERE / "losses.csv")
    by_rung = {rung.name: measure_multipliers(losses[losses.rung == rung.name], study) for rung in expand_rungs(study)}
    rows = []
    for rung, multipliers in by_rung.items():
        for label, multiplier in multipliers.items():
            seeds = ", ".join(f"{value:.2f}" for value in multiplier.by_seed.values())
            rows.append([rung, label, multiplier.text, seeds])
    print(format_markdown_table(["Rung", "Method", "Multiplier", "Seeds"], rows, literal=False))
    for rung, multipliers in by_rung.items():
        if deficits := measure_deficits(multipliers):
            print(f"Orth-Dion's tokens over Muon's at {rung}:", ", ".join(f"{value:.2f}" for value in deficits))
    smallest, *_, largest = by_rung.values()
    if deficits := measure_deficits(largest):
        print(f"With the width, this deficit {describe_trend(measure_deficits(smallest), deficits)}.")
    for label, holds in check_bands(largest).items():
        print(f"{label}: the registered band {'holds' if holds else 'does not hold'}.")


if __name__ == "__main__":
    main()
