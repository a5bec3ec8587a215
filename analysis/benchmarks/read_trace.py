"""Compare the CPU time of reading a bandwidth trace with pandas.read_csv, and time the rejection of oversized files.

    python analysis/benchmarks/read_trace.py [--rows 200000] [--rounds 5] [--out read_trace.json]

Imports are excluded. simdist also detects the dialect, converts units exactly and validates the rows; pandas is given
the dialect. Both must return the same values. The exit status is 1 if a median exceeds the target of one second.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import numpy as np
import pandas as pd

from simdist.errors import InputError
from simdist.network.traces.config import BandwidthTrace
from simdist.network.traces.reader import read_trace_file
from simdist.scenario.loading import read_data

TARGET_SECONDS = 1.0
#: Separator, decimal sign, the unit in each cell, and the first time.
DIALECTS = {
    "plain": (",", ".", "", 0),
    "decimal_commas": (";", ",", "", 0),
    "units_in_cells": (",", ".", "Mbit/s", 0),
    "unix_timestamps": (",", ".", "", 1_700_000_000),
}


def time_reading(path: Path, dialect: str, rows: int, rounds: int) -> dict[str, float]:
    """Return the median CPU seconds of both readers and their median ratio."""
    separator, decimal, unit, start = DIALECTS[dialect]
    ours, peers = [], []
    for seed in range(rounds):  # New contents in each round, because simdist caches the last trace.
        rates = np.random.default_rng(seed).uniform(1, 1000, rows)
        lines = "".join(f"{start + row / 10:.1f}{separator}{rate:.4f}{unit}\n" for row, rate in enumerate(rates))
        path.write_text(f"seconds{separator}Mbit/s\n{lines.replace('.', decimal)}", encoding="utf-8")
        began = time.process_time()
        (series,) = read_trace_file(BandwidthTrace(path=str(path))).series
        between = time.process_time()
        frame = pd.read_csv(path, sep=separator, decimal=decimal)
        values = frame["Mbit/s"].str.removesuffix(unit).astype(float) if unit else frame["Mbit/s"]
        peers.append(time.process_time() - between)
        ours.append(between - began)
        np.testing.assert_allclose(series.values, values * 1e6, rtol=1e-12)
        np.testing.assert_allclose(series.times, frame["seconds"] - start, atol=1e-6)
    return {
        "cpu_seconds": round(median(ours), 3),
        "pandas_cpu_seconds": round(median(peers), 3),
        "ratio": round(median(one / peer for one, peer in zip(ours, peers, strict=True)), 1),
    }


def time_rejection(path: Path, text: str, read: Callable[[str], object]) -> dict[str, float]:
    """Return the CPU seconds until ``read`` rejects a file for its size."""
    path.write_text(text, encoding="utf-8")
    began = time.process_time()
    try:
        read(str(path))
    except InputError as error:
        if "at most" in str(error):
            return {"cpu_seconds": round(time.process_time() - began, 4)}
    raise RuntimeError(f"{path.name} was not rejected for its size")


def main(arguments: list[str] | None = None) -> int:
    """Measure, print and save the results, and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--out", type=Path, default=Path(__file__).with_suffix(".json"))
    given = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as scratch:
        trace = Path(scratch, "trace.csv")
        cases = {name: time_reading(trace, name, given.rows, given.rounds) for name in DIALECTS}
        cases["reject_50MB_yaml"] = time_rejection(Path(scratch, "large.yaml"), "- 1234567\n" * 5_000_000, read_data)
        cases["reject_5M_rows"] = time_rejection(
            trace,
            "seconds,Mbit/s\n" + "1234567,20.5\n" * 5_000_000,
            lambda path: read_trace_file(BandwidthTrace(path=path)),
        )
    machine = {"cpus": os.cpu_count(), "load_average": os.getloadavg(), "python": platform.python_version()}
    result = {"rows": given.rows, "rounds": given.rounds, "cases": cases, "pandas": pd.__version__, "machine": machine}
    given.out.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
    print(json.dumps(result, indent=1))
    return int(any(case["cpu_seconds"] > TARGET_SECONDS for case in cases.values()))


if __name__ == "__main__":
    sys.exit(main())
