"""Plot signed error against message size, with a thin line per published run and a thick line for the median."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from analysis.fidelity.nccl_tests.predict import Prediction
from simdist._src.reports.figures.style import DPI, GRAY, WIDTH, save_figure, with_style

#: Larger errors (in percent) are clipped to the edge of the plot.
EDGE = 90
KIB, MIB, GIB = 2**10, 2**20, 2**30
_PANELS = (
    "one server",
    "several servers: InfiniBand, or not said",
    "several servers: EFA, RoCE, Slingshot, TCPX, TCPXO",
)
#: Line style per operation. Dash patterns keep the lines distinct in grayscale.
_LINES: dict[str, tuple[str, str, Any]] = {
    "all_reduce": ("all-reduce", "#000000", "-"),
    "all_gather": ("all-gather", "#0072b2", (0, (5, 1.5))),
    "reduce_scatter": ("reduce-scatter", "#56b4e9", (0, (1, 1))),
    "alltoall": ("all-to-all", "#d55e00", (0, (4, 1.5, 1, 1.5))),
}


@with_style
def draw(predictions: Sequence[Prediction], stem: Path) -> tuple[Path, Path]:
    """Draw the errors of all predictions and write them as PNG and SVG."""
    panels: dict[str, list[Prediction]] = {title: [] for title in _PANELS}
    for one in predictions:
        known = one.table.facts.get("network", "InfiniBand") == "InfiniBand"
        panels[_PANELS[0 if one.table.servers == 1 else 1 if known else 2]].append(one)
    figure = Figure(figsize=(WIDTH, 7.4), dpi=DPI, layout="constrained")
    for axes, (title, own) in zip(figure.subplots(3, 1, sharex=True, sharey=True), panels.items(), strict=True):
        _panel(axes, own)
        axes.set_title(title, loc="left", fontsize=9.5, pad=3)
    axes.set_xlabel("size of the message")
    figure.supylabel("error of the simulated seconds (%); light grey: the targets", fontsize=10)
    handles = [Line2D([], [], color=colour, linestyle=dash, label=name) for name, colour, dash in _LINES.values()]
    handles.append(Line2D([], [], color="#808080", alpha=0.75, linewidth=5, label="median"))
    figure.legend(handles=handles, ncols=5, loc="outside upper left", fontsize=8.5, handlelength=2.4, columnspacing=1.1)
    return save_figure(figure, stem)


def _panel(axes: Axes, predictions: Sequence[Prediction]) -> None:
    for ends, bound in (((64 * KIB, 64 * MIB), 25), ((64 * MIB, 16 * GIB), 10)):
        axes.fill_between(ends, -bound, bound, color="#ececec", linewidth=0, zorder=0)
    axes.axhline(0, color=GRAY, linewidth=0.8, zorder=1)
    runs: dict[str, list[Prediction]] = {}
    by_size: dict[int, list[float]] = {}
    for one in predictions:
        runs.setdefault(one.table.name, []).append(one)
        by_size.setdefault(round(one.row.size_bytes / 2**16).bit_length(), []).append(100 * one.error)
    for own in runs.values():
        _, colour, dash = _LINES[own[0].table.operation]
        errors = [max(-EDGE, min(EDGE, 100 * one.error)) for one in own]
        sizes = [one.row.size_bytes for one in own]
        marker = "o" if len(own) == 1 else ""
        axes.plot(sizes, errors, color=colour, linestyle=dash, linewidth=0.9, marker=marker, markersize=3.5)
    places = sorted(size for size, errors in by_size.items() if len(errors) > 2)
    medians = [statistics.median(by_size[size]) for size in places]
    axes.plot([2 ** (size + 15) for size in places], medians, color="#808080", linewidth=5, alpha=0.75, zorder=2)
    axes.set_xscale("log", base=2)
    axes.set_xlim(60 * KIB, 18 * GIB)
    axes.set_ylim(-EDGE, EDGE)
    axes.set_xticks(
        [64 * KIB, MIB, 16 * MIB, 64 * MIB, 256 * MIB, GIB, 16 * GIB],
        ["64 KiB", "1 MiB", "16 MiB", "64 MiB", "256 MiB", "1 GiB", "16 GiB"],
    )
    axes.set_yticks((-75, -50, -25, 0, 25, 50, 75))
    axes.minorticks_off()
