"""Bandwidth against convergence: write the figures and tables (CSV, JSON) and print the conclusion.

    python analysis/bandwidth_vs_convergence.py RUNS... [--out DIR] [--target LOSS] [--verbose]

RUNS are run or sweep folders with retimings (`simdist retime RUN network.bandwidth=...`).
"""

from __future__ import annotations

import argparse
import json
import sys
import textwrap
from pathlib import Path

from simdist._src.base.files.formats.markdown import escape_markdown
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.time_to_target import write_time_to_target
from simdist._src.reports.figures.comparison import draw_all, save_figure
from simdist._src.reports.page.headline import format_headline_table, state_conclusion
from simdist._src.reports.page.html_report import build_report_data, build_tables
from simdist._src.reports.summary_tables.base import Cell, Table


def main(arguments: list[str] | None = None) -> None:
    """Write figures and tables to ``--out`` and print a summary."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("runs", nargs="+", type=Path, help="run or sweep folders")
    parser.add_argument("--out", type=Path, default=Path("figures"), help="folder for figures and data")
    parser.add_argument("--target", type=float, help="target loss (default: the baseline's final loss)")
    parser.add_argument("--verbose", action="store_true", help="also print every table as Markdown")
    given = parser.parse_args(arguments)

    comparison = build_comparison(given.runs, given.target, explained=True)
    given.out.mkdir(parents=True, exist_ok=True)
    for drawn in draw_all(comparison):
        if drawn.figure is not None:
            save_figure(drawn.figure, given.out / drawn.name)
    (given.out / "tables.json").write_text(json.dumps(build_report_data(comparison), indent=2) + "\n", encoding="utf-8")
    write_time_to_target(comparison, given.out)
    all_tables = [*build_tables(comparison), sent(comparison)]
    for table in all_tables:
        (given.out / f"{table.name}.csv").write_text(table.csv(), encoding="utf-8")
    print(f"{state_conclusion(comparison, with_details=False)}\n\n{format_headline_table(comparison)}\n", flush=True)
    for caveat in (*comparison.notices(), *comparison.cautions):
        print(textwrap.fill(f"Note: {caveat}", 100), file=sys.stderr)
    if given.verbose:
        print_details(comparison, all_tables)
    print(f"Figures and tables: {given.out}")


def print_details(comparison: Comparison, all_tables: list[Table]) -> None:
    """Print the tables as Markdown, the range of the geometric mismatch nu, and the target loss."""
    for table in all_tables:
        print(f"{escape_markdown(table.title)}:\n\n{table.markdown()}\n")
    for label, run in comparison.first_runs.items():
        if "nu" in run.diagnostics:
            means = [run.diagnostics["nu"][run.diagnostics["step"] == s].mean() for s in set(run.diagnostics["step"])]
            print(f"{label}: nu, mean over matrices, from {min(means):.2f} to {max(means):.2f} over the steps")
    target = comparison.target
    print(
        f"Target: {target.kind} loss {target.text}, {target.rule}." if target.exists else f"No target: {target.rule}."
    )


def sent(comparison: Comparison) -> Table:
    """Return the bytes sent per worker and step, by purpose and axis."""
    rows: list[list[Cell | str]] = [
        [label, purpose, axis or "point to point", Cell(f"{size / 1e3:.1f}", size / 1e3)]
        for label, run in comparison.first_runs.items()
        for (purpose, axis), size in run.bytes_by_purpose.items()
    ]
    return Table("sent", "Bytes per worker per step", ["method", "purpose", "axis", "kB"], rows)


if __name__ == "__main__":
    main()
