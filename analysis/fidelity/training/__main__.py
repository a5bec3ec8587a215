"""Compare simulated and measured training steps. ``--measure`` first takes missing measurements.

Each case is predicted twice: from a scenario, and by launching the measured script. Prints both tables and writes
``training.csv``, ``launched.csv`` and ``training.png`` next to this file. The exit status is 1 if a target is missed, 2
if this machine cannot throttle links, and 3 if a measurement or a launch fails.
"""

from __future__ import annotations

import argparse
import csv
import sys
from collections.abc import Sequence
from pathlib import Path

from analysis.fidelity.training.figure import draw
from analysis.fidelity.training.judging import HEADINGS, cells, judge, text_table
from analysis.fidelity.training.launched import predict_launched
from analysis.fidelity.training.measure import measure, read_cases
from analysis.fidelity.training.predict import Prediction, predict
from simdist._src.base.errors import InputError, RunError

HERE = Path(__file__).parent


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.training", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="measure the missing cases (root, 20 minutes)")
    try:
        if parser.parse_args().measure:
            measure()
        cases = [case for case in read_cases() if case.launches]
        launched = predict_launched(cases)
    except (InputError, RunError) as error:
        print(error, file=sys.stderr)
        return 2 if isinstance(error, InputError) else 3
    predictions = [predict(case) for case in cases]
    draw(predictions, HERE / "training.png")
    met = [
        report("From scenarios", predictions, HERE / "training.csv"),
        report("From simdist launch", launched, HERE / "launched.csv"),
    ]
    return 0 if all(met) else 1


def report(title: str, predictions: Sequence[Prediction], path: Path) -> bool:
    """Print the predictions and write them to a CSV file; return whether they meet all targets."""
    lines, met = judge(predictions)
    print(title, text_table(predictions), *lines, "", sep="\n")
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, lineterminator="\n").writerows([HEADINGS, *map(cells, predictions)])
    return met


if __name__ == "__main__":
    sys.exit(main())
