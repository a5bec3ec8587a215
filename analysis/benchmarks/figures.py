"""Plot step time and memory against the number of workers."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes

from analysis.benchmarks.case import MEMORY, STEP
from simdist._src.reports.figures.style import (
    LineStyle,
    add_line_legend,
    line_styles,
    new_figure,
    plain_number,
    save_figure,
    set_log_ticks,
    with_style,
)

HEIGHT = 3.1
#: label -> workers -> value
Curves = dict[str, dict[int, float]]


def draw(results: Mapping[str, Any], folder: Path) -> Path | None:
    """Draw the rows that name a point of the figure and return the PNG, or None if there are no such rows."""
    time: Curves = {}
    memory: Curves = {}
    for entry in results["cases"].values():
        for finding in entry.get("findings", ()):
            if finding["point"] and (ratios := finding["metrics"][STEP.name]["ratios"]):
                label, workers = finding["point"]
                time.setdefault(label, {})[workers] = statistics.median(ratios)
                memory.setdefault(label, {})[workers] = statistics.median(finding["metrics"][MEMORY.name]["values"])
    return draw_overhead(time, memory, folder / "overhead") if time else None


@with_style
def draw_overhead(time: Curves, memory: Curves, stem: Path) -> Path:
    """Plot relative step time and peak memory against the number of workers."""
    figure = new_figure(HEIGHT)[0]
    figure.clear()
    left, right = figure.subplots(1, 2)  # independent scales
    styles = line_styles(list(time))
    _curves(left, time, styles)
    left.axhline(1.0, color="#333333", linewidth=0.9)
    left.set_title("Step time over a plain loop's", fontsize=10, loc="left")
    left.set_ylabel("same batch, same threads (log)")
    _curves(right, {label: {n: size / 1e9 for n, size in curve.items()} for label, curve in memory.items()}, styles)
    right.set_title("Peak memory of all processes", fontsize=10, loc="left")
    right.set_ylabel("GB (log)")
    add_line_legend(figure, styles)
    return save_figure(figure, stem)[0]


def _curves(axes: Axes, curves: Curves, styles: Mapping[str, LineStyle]) -> None:
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    for label, curve in curves.items():
        workers = sorted(curve)
        axes.plot(workers, [curve[count] for count in workers], **styles[label].keywords())
    counts = sorted({count for curve in curves.values() for count in curve})
    shown = [count for place, count in enumerate(counts) if place == 0 or count >= 2 * counts[place - 1]]
    axes.set_xticks(shown, [f"{count:,}" for count in shown])
    axes.minorticks_off()
    axes.set_xlabel("Workers (log)")
    values = [value for curve in curves.values() for value in curve.values()]
    low, high = min(values) / 1.25, max(values) * 1.25
    axes.set_ylim(low, high)
    set_log_ticks(axes.yaxis, low, high, plain_number)
