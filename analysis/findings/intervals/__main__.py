"""Run the interval study on one core, for about six hours. Repeat the command to resume.

Usage: ``python -m analysis.findings.intervals [--quick | --report] [ARM ...]``

Each arm is a study folder below ``--out``. Arms that are in the CSV files beside this one are skipped.
:mod:`analysis.findings.retime` writes their times, and ``--report`` then writes ``tables.md`` and the figure.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from analysis.findings.intervals import design, outcomes, training
from analysis.findings.intervals.figure import draw_figure

HERE = Path(__file__).parent
FIGURE = HERE.parents[2] / "docs" / "images" / "intervals.png"


def main(arguments: Sequence[str] | None = None) -> None:
    """Train the missing arms, or tabulate the finished ones."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="*", metavar="ARM", help='a label such as "Muon, every 12"; by default all')
    parser.add_argument("--out", type=Path, help="by default runs/intervals, or runs/intervals-quick")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="a smoke test, whose files stay below --out")
    mode.add_argument("--report", action="store_true", help="train nothing, and write the tables and the figure")
    options = parser.parse_args(arguments)
    if options.report:
        finished = outcomes.read_results(HERE)
        (HERE / "tables.md").write_text(outcomes.format_tables(finished), encoding="utf-8")
        draw_figure(finished, FIGURE)
        print(f"Tables: {HERE / 'tables.md'}")
        return
    arms = {label: arm for label, arm in design.build_arms().items() if arm.axes}
    if unknown := [label for label in options.arms if label not in arms]:
        parser.error(f"got the arms {unknown}; expected some of {[*arms]}")
    out = options.out or Path("runs/intervals-quick" if options.quick else "runs/intervals")
    results = out / "results" if options.quick else HERE
    for label in options.arms or arms:
        if label not in training.read_tuned_values(results):
            training.train_arm(arms[label], out, results, options.quick)
        print(f"{label}: in {results / 'losses.csv'}", flush=True)


if __name__ == "__main__":
    main()
