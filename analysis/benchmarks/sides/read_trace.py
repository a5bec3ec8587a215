"""Read bandwidth traces with simdist or pandas, and report the CPU seconds for each dialect, without imports.

simdist also detects the dialect, converts units exactly and validates the rows; pandas is given the dialect.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import numpy as np
import pandas as pd

from analysis.benchmarks.sides.report import report
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.reader import read_trace_file

#: Separator, decimal sign, the unit in each cell, and the first time.
DIALECTS = {
    "Plain CSV": (",", ".", "", 0),
    "Decimal commas": (";", ",", "", 0),
    "Units in every cell": (",", ".", "Mbit/s", 0),
    "Unix timestamps": (",", ".", "", 1_700_000_000),
}


def time_reading(reader: str, path: Path, dialect: str, rows: int) -> tuple[float, float]:
    """Write a trace, and return the CPU seconds of reading it and a checksum of its times and rates."""
    separator, decimal, unit, start = DIALECTS[dialect]
    rates = np.random.default_rng(0).uniform(1, 1000, rows)
    lines = "".join(f"{start + row / 10:.1f}{separator}{rate:.4f}{unit}\n" for row, rate in enumerate(rates))
    path.write_text(f"seconds{separator}Mbit/s\n{lines.replace('.', decimal)}", encoding="utf-8")
    began = time.process_time()
    if reader == "simdist":
        (series,) = read_trace_file(BandwidthTrace(path=str(path))).series
        return time.process_time() - began, float(np.dot(series.times, series.values))
    frame = pd.read_csv(path, sep=separator, decimal=decimal)
    values = frame["Mbit/s"].str.removesuffix(unit).astype(float) if unit else frame["Mbit/s"]
    return time.process_time() - began, float(np.dot(frame["seconds"] - start, values * 1e6))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("reader", choices=("simdist", "pandas"))
    parser.add_argument("rows", type=int)
    parser.add_argument("scratch", type=Path)
    given = parser.parse_args()
    seconds, checksums = {}, []
    for dialect in DIALECTS:
        time_reading(given.reader, given.scratch / "warm-up.csv", dialect, 10)
        seconds[dialect], checksum = time_reading(given.reader, given.scratch / "trace.csv", dialect, given.rows)
        checksums.append(checksum)
    # The harness checks that "losses" agree between sides.
    report(seconds=seconds, losses=checksums)


if __name__ == "__main__":
    main()
