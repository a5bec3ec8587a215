"""Compare ``simdist plan`` with published runs that use tensor parallelism, and write ``errors.csv``."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence

import pandas as pd

from analysis.fidelity.published.__main__ import format_table
from analysis.fidelity.tensor_parallel.prediction import HERE, predict, read_tables

ERRORS = HERE / "errors.csv"


def tabulate(runs: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield the median absolute error and the signed worst error of the runs that were not used for calibration."""
    held_out = runs[~runs.calibrates]
    groups = [
        *held_out.groupby("table", sort=False),
        ("Without stages", held_out[held_out.stages == 1]),
        ("With stages", held_out[held_out.stages > 1]),
        ("All", held_out),
    ]
    yield "Runs", "Count", "Defaults", "First run measured", "Network ignored"
    for title, group in groups:
        errors = (group[f"{name}_seconds"] / group.seconds - 1 for name in ("default", "planned", "baseline"))
        yield str(title), str(len(group)), *(f"{one.abs().median():.1%}, {max(one, key=abs):+.0%}" for one in errors)


def main() -> None:
    """Write every prediction and print the summary."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.tensor_parallel", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    parser.parse_args()
    runs = pd.DataFrame(prediction for table in read_tables() for prediction in predict(table))
    runs.assign(error=runs.planned_seconds / runs.seconds - 1).to_csv(ERRORS, index=False, float_format="%.4f")
    print(format_table(tabulate(pd.read_csv(ERRORS))))


if __name__ == "__main__":
    main()
