"""Tune, train and time the scaling study: ``python -m analysis.findings.scaling.train [--tables FOLDER]``.

Only the runs that these tables lack are made, so name an empty folder to repeat the study:

- ``trials.csv``: the final validation loss of every tuning trial, in nats per byte.
- ``losses.csv``: the validation losses of every run at the tuned settings, with a column per step.
- ``steps.csv``: the mean bytes and simulated seconds of a step, by mesh, form, overlap and network.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

import simdist
from analysis.findings.fsdp.train import measure_losses
from analysis.findings.ladder.train import read_rows, tune_method
from analysis.findings.scaling import design
from simdist import Scenario
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent


def build_scenario(folder: Path, method: str, sites: int, shards: int, seed: int = 0) -> Scenario:
    """Return a run at the settings that the trials in ``folder`` select. Missing trials are trained first."""
    study = design.build_study()
    tuned = tune_method(expand_rungs(study), method, folder).chosen.changes
    layout = design.describe_layout(sites, shards)
    return override(study.base, {**study.methods[method], **tuned, **layout, "seed": seed})


def measure_steps(scenario: Scenario, out: Path) -> list[dict[str, Any]]:
    """Return the bytes per worker and the seconds of a step on each network, as means over the second cycle."""
    cycle = scenario.schedule.cycle
    run = simdist.run(override(scenario, {"steps": 2 * cycle, "lr_schedule.warmup": 0}), out, progress=False)
    sent = run.steps.sent_bytes_per_worker[cycle:].mean()
    slow = run.summary["bottleneck_bytes_per_step"] / scenario.workers
    rows = []
    bandwidths = [f"{rate}Mbit/s" for rate in design.BANDWIDTHS]
    for in_turn, latency in product((False, True), design.LATENCIES):
        retimed = run.retime({"overlap.in_turn": in_turn}, latency=latency, bandwidth=bandwidths)
        for rate, one in zip(design.BANDWIDTHS, retimed, strict=True):
            seconds = one.steps.simulated_seconds.diff()[cycle:].mean()
            timing = {"in_turn": in_turn, "latency": latency, "mbit": rate}
            rows.append({"bytes": sent, "slow_bytes": slow, **timing, "seconds": seconds})
    return rows


def append_rows(table: Path, key: Mapping[str, Any], rows: list[dict[Any, Any]]) -> None:
    """Append the measurements of the run that ``key`` names to ``table``."""
    frame = pd.DataFrame([{**key, **row} for row in rows])
    frame.to_csv(table, mode="a", header=not table.exists(), index=False, float_format="%.7g")


def train_losses(folder: Path) -> None:
    """Train every method and seed at each number of sites, on the fewest shards."""
    for seed, sites, method in product(design.SEEDS, design.SIZES, design.FORMS):
        key = {"method": method, "sites": sites, "seed": seed}
        if not read_rows(folder / "losses.csv", **key):
            scenario = build_scenario(folder, method, sites, design.SIZES[0], seed)
            with TemporaryDirectory() as scratch:
                append_rows(folder / "losses.csv", key, [measure_losses(scenario, Path(scratch, "run"))])


def time_steps(folder: Path) -> None:
    """Time every form of every method on each mesh."""
    for shards, sites, method in product(design.SIZES, design.SIZES, design.FORMS):
        for form, changes in design.FORMS[method].items():
            key = {"method": method, "form": form, "sites": sites, "shards": shards}
            if not read_rows(folder / "steps.csv", **key):
                scenario = override(build_scenario(folder, method, sites, shards), changes)
                with TemporaryDirectory() as scratch:
                    append_rows(folder / "steps.csv", key, measure_steps(scenario, Path(scratch, "run")))


def main() -> None:
    """Make the runs that the tables lack."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the tables")
    folder = parser.parse_args().tables
    folder.mkdir(parents=True, exist_ok=True)
    train_losses(folder)
    time_steps(folder)


if __name__ == "__main__":
    main()
