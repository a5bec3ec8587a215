"""Compare plans with our own measurements of a plain loop's passes on one H200 (``plain_loop.csv``)."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from analysis.fidelity.gpu_runs.tables import build_scenario, describe_software
from analysis.fidelity.published.__main__ import format_table
from simdist._src.extras.planner.core import plan

RUNS = Path(__file__).with_suffix(".csv")


def compute_error(run: Any, changes: dict[str, Any]) -> float:
    """Return the relative error of the planned forward and backward passes of a row, under further settings."""
    busy = plan(build_scenario(run, changes)).busy
    return float((busy["forward"] + busy["backward"]) / run.pass_seconds - 1)


def tabulate_errors() -> Iterator[Sequence[str]]:
    yield "Passes", "Measured", "Defaults", "Software named", "Attention kernel named too"
    for run in pd.read_csv(RUNS).itertuples():
        ways: list[dict[str, Any]] = [{}, {"compute.software": run.software}, describe_software(run)]
        yield run.id, f"{1e3 * run.pass_seconds:.1f} ms", *(f"{compute_error(run, way):+.0%}" for way in ways)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(format_table(tabulate_errors()))
