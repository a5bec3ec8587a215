"""Time a complete `simdist run`, including its clock, ledger, trace and tables.

Step times are differences of ``wall_seconds`` in ``steps.parquet``, so they include all per-step overhead. The last
step also runs validation and is dropped, so request one extra step.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from analysis.benchmarks.sides.report import report, since_start
from simdist._src.runs.runner import run
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.storage.run_reader import read_run


class FirstStep:
    """A run's observer that keeps the seconds from process launch until the first step is recorded."""

    seconds: float | None = None

    def show(self, row: Mapping[str, Any]) -> None:
        self.seconds = self.seconds or since_start()

    def log(self, news: str) -> None:
        print(news, file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("scenario")
    parser.add_argument("out", type=Path)
    parser.add_argument("--set", action="append", default=[], dest="changes")
    parser.add_argument("--every", type=int, default=1, help="report the times of rounds of this many steps")
    parser.add_argument("--untimed", type=int, default=1, help="leave out this many of the last times")
    given = parser.parse_args()
    scenario = load_scenario(given.scenario, ["evaluation.every=0", *given.changes])
    first_step = FirstStep()
    before, began = since_start(), time.perf_counter()
    folder = run(scenario, out=given.out / "run", progress=first_step)
    took = time.perf_counter() - began
    summary = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    steps = read_run(folder).steps
    walls = [0.0, *map(float, steps["wall_seconds"])]
    seconds = [after - earlier for earlier, after in pairwise(walls[:: given.every])]
    report(
        start_seconds=before + took - walls[-1],
        first_step_seconds=first_step.seconds,
        step_seconds=seconds[: -given.untimed],
        losses=[float(loss) for loss in steps["train_loss"]][:-1],
        peak_rss_bytes=summary["peak_rss_bytes"],
        params_sha256=summary["params_sha256"],
        ledger_sha256=summary["ledger_sha256"],
    )


if __name__ == "__main__":
    main()
