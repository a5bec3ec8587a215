"""``simdist calibrate FILE...``: fit network settings, and print them with measured and predicted values."""

from __future__ import annotations

import shlex
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from simdist._src.base.machine.terminal import wrap
from simdist._src.base.settings.units import format_rate, format_size, format_time
from simdist._src.extras.calibration.calibrate import calibrate_files
from simdist._src.extras.calibration.result import Comparison, round_significant
from simdist._src.runs.scenario.overrides import parse_set

#: With more rows than this, each nccl-tests table is summarized in one row unless ``--verbose`` is given.
_MAX_ROWS = 36


def calibrate_command(
    files: Sequence[Path], changes: Sequence[str], operation: str | None, out: Path | None, *, verbose: bool
) -> dict[str, Any]:
    """Calibrate, print the settings and the comparison, and return both as plain data."""
    result = calibrate_files(files, parse_set(changes), operation, out)
    for key, value in result.settings.items():
        print(f"{key}: {value}")
    worst = max(result.comparisons, key=lambda row: abs(row.error))
    print(f"\nError on the fitted measurements: median {result.median_error:.1%}, worst {worst.error:+.1%}")
    summarize = len(result.comparisons) > _MAX_ROWS and not verbose
    collectives = [point for point in result.comparisons if point.size_bytes is not None]
    links = [point for point in result.comparisons if point.size_bytes is None]
    console = Console()
    if links:
        rows = [[link.name, *_format(link)] for link in links]
        console.print(build_table(["test", "measured", "predicted", "error"], rows))
    groups: dict[str, list[Comparison]] = {}
    for collective in collectives:
        groups.setdefault(collective.name, []).append(collective)
    if summarize and groups:
        rows = [_summarize(group) for group in groups.values()]
        console.print(build_table(["test", "sizes", "median error", "at largest size"], rows))
        print("--verbose lists every size.")
    else:
        for name, group in groups.items():
            rows = [[format_size(round_significant(point.size_bytes or 0)), *_format(point)] for point in group]
            console.print(build_table([name, "measured", "predicted", "error"], rows))
    for note in result.notes:
        print(wrap(f"note: {note}", "  "))
    if out is None:
        print("Add --out network.yaml to save the settings for --network.")
    else:
        print(f"Pass --network {shlex.quote(str(out))} to run, sweep, launch, retime or plan.")
    return {**result.to_dict(), "file": None if out is None else str(out)}


def _format(one: Comparison) -> list[str]:
    format_value = format_time if one.unit == "s" else format_rate
    values = [format_value(round_significant(value)) for value in (one.measured, one.predicted)]
    return [*values, f"{round(one.error, 3) + 0:+.1%}"]


def _summarize(group: Sequence[Comparison]) -> list[str]:
    largest = max(group, key=lambda row: row.size_bytes or 0)
    median = statistics.median(abs(point.error) for point in group)
    return [largest.name, str(len(group)), f"{median:.1%}", _format(largest)[-1]]


def build_table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    """Return a table of plain text whose columns after the first are aligned to the right."""
    table = Table(box=None, pad_edge=False)
    for index, title in enumerate(titles):
        table.add_column(title, justify="right" if index else "left", overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    return table
