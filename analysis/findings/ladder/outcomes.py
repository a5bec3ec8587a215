"""The ladder's token multipliers and sensitivity bands, for every method whose seeds are all in ``losses.csv``.

python -m analysis.findings.ladder.outcomes
"""

from __future__ import annotations

import math
from pathlib import Path
from statistics import geometric_mean

import numpy as np
import pandas as pd

from analysis.findings.ladder import design
from simdist import StudySettings
from simdist.results.compare.loss_metrics import value_at_targets
from simdist.results.compare.token_multipliers import TokenMultiplier
from simdist.results.formats.markdown import format_markdown_table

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


def main() -> None:
    """Print a Markdown table of the multipliers."""
    rows = []
    for rung, losses in pd.read_csv(HERE / "losses.csv").groupby("rung"):
        for label, multiplier in measure_multipliers(losses, design.study()).items():
            seeds = ", ".join(f"{value:.2f}" for value in multiplier.by_seed.values())
            low, high = multiplier.band
            rows.append([str(rung), label, multiplier.text, seeds, f"{low:.2f} to {high:.2f}"])
    print(format_markdown_table(["Rung", "Method", "Multiplier", "Seeds", "Sensitivity band"], rows, literal=False))


if __name__ == "__main__":
    main()
