"""Tables of validation curves, with one row per run, and the training that fills them.

A row has the ``series``, the ``seed``, the ``steps`` of the run, its ``val_losses`` at equal distances up to the last
step, and the mean spectral norm ``nu`` of its updates if it recorded that. Losses are in nats per byte.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

import simdist
from analysis.findings.ladder.train import append_rows, read_rows
from simdist import Scenario
from simdist.scenario.overrides import override


def train_series(table: Path, series: str, scenario: Scenario, seeds: Iterable[int]) -> None:
    """Train a scenario on the seeds that ``table`` lacks, and append their curves."""
    for seed in seeds:
        if read_rows(table, series=series, seed=seed):
            continue
        with TemporaryDirectory() as scratch:
            run = simdist.run(override(scenario, {"seed": seed}), out=Path(scratch, "run"), progress=False)
            losses = " ".join(f"{loss:.4f}" for loss in run.steps["val_loss"].dropna())
            nu = f"{run.diagnostics['nu'].mean():.3f}" if scenario.diagnostics.every else ""
        append_rows(table, [{"series": series, "seed": seed, "steps": scenario.steps, "nu": nu, "val_losses": losses}])
