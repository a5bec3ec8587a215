"""Compare plans with tables of measured GPU runs, or fit the constants of the model of operators to them."""

from __future__ import annotations

import argparse
from pathlib import Path

import pandas as pd

from analysis.fidelity.gpu_runs.accuracy import predict_runs, tabulate_choices, tabulate_errors, tabulate_factors
from analysis.fidelity.gpu_runs.fit import describe_constants, fit_constants, linearize, read_default_constants
from analysis.fidelity.gpu_runs.left_out import tabulate_left_out
from analysis.fidelity.gpu_runs.tables import read_runs
from analysis.fidelity.published.__main__ import format_table


def main() -> None:
    """Print the errors on the held-out model sizes, or what is fitted to the others."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.gpu_runs", description=__doc__)
    parser.add_argument("folder", type=Path, help="CSV files with the columns that README.md lists")
    parser.add_argument("--fit", choices=("constants", "ranges"), help="use the sizes that are not held out")
    parser.add_argument("--save", type=Path, help="write every prediction to this CSV file")
    options = parser.parse_args()
    runs = read_runs(options.folder)
    if options.fit == "constants":
        linear = list(linearize(runs))
        constants = fit_constants(linear, held=read_default_constants())
        print(describe_constants(constants), format_table(tabulate_left_out(linear)), sep="\n\n")
        return
    chosen = runs[~runs.held_out & (runs.status == "ok")] if options.fit else runs[runs.held_out]
    predictions = pd.DataFrame(predict_runs(chosen))
    if options.save:
        predictions.to_csv(options.save, index=False)
    print(f"{predictions.id.nunique()} of {len(chosen)} runs were planned.")
    print(format_table((tabulate_factors if options.fit else tabulate_errors)(predictions)))
    if not options.fit:
        print(f"\n{format_table(tabulate_choices(predictions))}")


if __name__ == "__main__":
    main()
