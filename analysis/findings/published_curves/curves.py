"""Tables of validation curves, with one row per run, and the training that fills them.

A row has the ``series``, the ``seed``, the ``steps`` of the run, its ``val_losses`` at equal distances up to the last
step, and the mean spectral norm ``nu`` of its updates if it recorded that. Losses are in nats per byte.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import simdist
from analysis.findings.ladder.train import append_rows, read_rows
from simdist import Scenario
from simdist._src.reports.compare.loss_metrics import value_at_targets
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.schemas import Column


@dataclass(frozen=True)
class Curve:
    """The validation ``losses`` of one run after ``steps``, and its mean ``nu`` (NaN if not recorded)."""

    steps: Column
    losses: Column
    nu: float = math.nan

    @property
    def final_loss(self) -> float:
        """The loss after the last step."""
        return float(self.losses[-1])

    @property
    def length(self) -> float:
        """The steps of the whole run."""
        return float(self.steps[-1])

    def read_loss(self, share: float) -> float:
        """Return the loss after a share of the run."""
        return float(np.interp(share * self.length, self.steps, self.losses))

    def count_steps(self, loss: float) -> float:
        """Return the steps after which the run first has a loss, interpolated as in a report; infinity if never."""
        return float(value_at_targets({"val_loss": self.losses}, self.steps, np.array([loss]), "validation")[0])


def read_curves(table: Path) -> dict[str, dict[int, Curve]]:
    """Return the curves of a table, by series and seed."""
    curves: dict[str, dict[int, Curve]] = {}
    for row in read_rows(table):
        losses = np.array(row["val_losses"].split(), dtype=np.float64)
        steps = np.linspace(0, int(row["steps"]), len(losses) + 1)[1:]
        curves.setdefault(row["series"], {})[int(row["seed"])] = Curve(steps, losses, float(row["nu"] or "nan"))
    return curves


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
