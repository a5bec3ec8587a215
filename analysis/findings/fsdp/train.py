"""Tune, train and time the FSDP study: ``python -m analysis.findings.fsdp.train [--tables FOLDER]``.

Only the runs that these tables lack are made, so name an empty folder to repeat the study:

- ``trials.csv``: the final validation loss of every tuning trial, in nats per byte.
- ``losses.csv``: the validation losses of every run at the tuned settings, with a column per step.
- ``steps.csv``: the mean bytes that a worker sends in a step, and the step's seconds with a column per Mbit/s.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

import simdist
from analysis.findings.fsdp import design
from analysis.findings.ladder.train import read_rows, tune_method
from simdist import Scenario
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent


def build_scenario(folder: Path, method: str, shards: int, bits: int, seed: int = 0) -> Scenario:
    """Return a run at the settings that the trials in ``folder`` select. Missing trials are trained first."""
    study = design.build_study()
    tuned = tune_method(expand_rungs(study), design.TUNED_AS[method], folder).chosen.changes
    layout = design.describe_layout(shards, bits)
    return override(study.base, {**design.METHODS[method], **tuned, **layout, "seed": seed})


def measure_losses(scenario: Scenario, out: Path) -> dict[Any, float]:
    """Train the scenario, and return its validation loss by step."""
    steps = simdist.run(scenario, out, progress=False).steps
    return dict(steps.set_index("step").val_loss.dropna().items())


def measure_step(scenario: Scenario, out: Path) -> dict[Any, float]:
    """Return the bytes per worker of the second step, and its simulated seconds by bandwidth."""
    run = simdist.run(override(scenario, {"steps": 2, "lr_schedule.warmup": 0}), out, progress=False)
    sent = run.ledger.query("step == 2").groupby("purpose").sent_bytes_per_worker.sum()
    row: dict[Any, float] = {"bytes": sent.sum(), "optimizer_bytes": sent.get("optimizer", 0.0)}
    retimed = run.retime(bandwidth=[f"{rate}Mbit/s" for rate in design.BANDWIDTHS])
    for rate, timed in zip(design.BANDWIDTHS, retimed, strict=True):
        row[rate] = timed.steps.simulated_seconds.diff().iloc[-1]
    return row


def add_missing_row(table: Path, measure: Callable[[Scenario, Path], dict[Any, float]], **key: Any) -> None:
    """Append the measurements of the run that ``key`` names to ``table``, unless it has them."""
    if read_rows(table, **key):
        return
    with TemporaryDirectory() as scratch:
        row = key | measure(build_scenario(table.parent, **key), Path(scratch, "run"))
    pd.DataFrame([row]).to_csv(table, mode="a", header=not table.exists(), index=False, float_format="%.7g")


def main() -> None:
    """Make the runs that the tables lack."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    folder = parser.parse_args().tables
    folder.mkdir(parents=True, exist_ok=True)
    losses = folder / "losses.csv"
    for seed, bits, method in product(design.SEEDS, design.BITS, design.METHODS):
        add_missing_row(losses, measure_losses, method=method, shards=design.SHARDS[0], bits=bits, seed=seed)
    for shards, bits, method in product(design.SHARDS, design.BITS, design.METHODS):
        add_missing_row(folder / "steps.csv", measure_step, method=method, shards=shards, bits=bits)
    for method in design.RETRAINED:
        add_missing_row(losses, measure_losses, method=method, shards=design.SHARDS[-1], bits=design.BITS[-1], seed=0)


if __name__ == "__main__":
    main()
