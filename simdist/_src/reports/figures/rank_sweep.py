"""Figures for a sweep over the rank of a low-rank method: update spectral norm, and final loss against bytes.

The spectral norm of the update direction is called nu, the "geometric mismatch" of arXiv 2605.16341.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.figures.bytes import slow_link_shares
from simdist._src.reports.figures.diagnostics import has_nu
from simdist._src.reports.figures.style import (
    REFERENCE_LINE,
    TEXT_BOX,
    LineStyle,
    add_line_legend,
    assign_styles,
    loss_label,
    new_figure,
    set_log_ticks,
    size_label,
    with_style,
)
from simdist._src.reports.figures.sweep_detection import OrderedSweep, find_sweep
from simdist._src.runs.storage.schemas import Column


def find_rank_sweep(comparison: Comparison) -> OrderedSweep | None:
    """Return the methods that differ only in their low-rank setting (``rank`` or ``rank_fraction``), or None."""
    return find_sweep(comparison.methods, (".rank", ".rank_fraction"))


def collect_nu(sweep: OrderedSweep) -> dict[str, dict[float, Column]]:
    """Return curve name -> rank -> all finite values of nu, the spectral norm of the update direction.

    Values are pooled over seeds, logged steps and matrices.
    """
    found: dict[str, dict[float, Column]] = {}
    for name, points in sweep.series.items():
        for rank, method in points.items():
            if logged := [run.diagnostics["nu"] for run in method.averaged_runs if has_nu(run)]:
                values = np.concatenate(logged)
                found.setdefault(name, {})[rank] = values[np.isfinite(values)]
    return found


def nu_bounds(sweep: OrderedSweep) -> dict[float, float]:
    """Return swept rank setting -> sqrt(largest rank of any matrix), the upper bound on the update's spectral norm.

    Settings whose runs did not record the rank are omitted.
    """
    bounds: dict[float, float] = {}
    for points in sweep.series.values():
        for value, method in points.items():
            for run in filter(has_nu, method.averaged_runs):
                configured = [run.scenario["optimizer"].get("rank") or 0]
                if rank := np.nanmax(run.diagnostics.get("rank", configured)):
                    bounds[value] = max(bounds.get(value, 0.0), math.sqrt(rank))
    return dict(sorted(bounds.items()))


@with_style
def plot_nu_vs_rank(comparison: Comparison, sweep: OrderedSweep) -> Figure:
    """Draw the mean and range of nu, the spectral norm of the update direction, against the update's rank.

    A reference line shows sqrt(rank), the upper bound for a factor with unit-norm columns.
    """
    figure, [axes] = new_figure(3.7)
    styles = assign_styles(replace(comparison, shown=comparison.methods))
    measured = collect_nu(sweep)
    entries = []
    for name, points in measured.items():
        mean, low, high = ([float(f(nu)) for nu in points.values()] for f in (np.mean, np.min, np.max))
        own = [styles[sweep.series[name][rank].label] for rank in points]
        axes.fill_between([*points], low, high, color=own[-1].color, alpha=0.18, linewidth=0)
        entries.append((_draw_series(axes, name, [*points], mean, own), name))
    bounds = nu_bounds(sweep)
    lines = axes.plot([*bounds], [*bounds.values()], gid="bound", **REFERENCE_LINE) if bounds else []
    axes.set_xscale("log")
    axes.set_xticks(sweep.values, [_format_rank(sweep, value) for value in sweep.values])
    axes.minorticks_off()
    axes.set_xlabel("Rank r (log scale)")
    axes.set_ylabel("Geometric mismatch ν\n(mean; band: min to max)")
    add_line_legend(figure, {}, [*entries, *((line, "upper bound √r") for line in lines)])
    return figure


def has_loss_and_traffic(method: Method) -> bool:
    """Return whether a method has a finite final loss and can be placed on a logarithmic byte axis."""
    return math.isfinite(method.settings[0].loss) and all(run.total_bytes_per_step > 0 for run in method.averaged_runs)


@with_style
def plot_loss_by_rank(comparison: Comparison, sweep: OrderedSweep) -> Figure:
    """Draw final loss against bytes per step, joining with a line the methods that differ only in rank.

    Other methods are single points. Bytes are counted on the links whose rate is ``network.bandwidth``, if known.
    """
    figure, [axes] = new_figure(3.9)
    lines = {
        name: {f"r = {_format_rank(sweep, rank)}": method for rank, method in points.items()}
        for name, points in sweep.series.items()
    }
    for method in comparison.shown:
        if method not in sweep.methods:
            lines[f"{method.label} (baseline)" if method.label in lines else method.label] = {"": method}
    styles = assign_styles(replace(comparison, shown=comparison.methods))
    entries = []
    drawn = {
        name: {text: method for text, method in lines[name].items() if has_loss_and_traffic(method)} for name in lines
    }
    lines = {name: line for name, line in drawn.items() if line}
    methods = [method for line in lines.values() for method in line.values()]
    shares = slow_link_shares([run for method in methods for run in method.averaged_runs])
    heights: dict[tuple[str, float], float] = {}
    for name, line in lines.items():
        sizes = [
            float(np.mean([run.total_bytes_per_step * shares.get(run, 1.0) for run in method.averaged_runs]))
            for method in line.values()
        ]
        losses = [mean_interval([*method.settings[0].losses.values()]) for method in line.values()]
        own = [styles[method.label] for method in line.values()]
        entries.append((_draw_series(axes, name, sizes, [loss.mean for loss in losses], own), name))
        for text, size, loss, style in zip(line, sizes, losses, own, strict=True):
            if loss.count > 1:
                axes.vlines(size, loss.low, loss.high, color=style.color, linewidth=1.1)
            # series with about the same traffic at a rank share one annotation
            spot = next(
                (at for at in heights if at[0] == text and math.isclose(at[1], size, rel_tol=0.1)), (text, size)
            )
            heights[spot] = max(heights.get(spot, -math.inf), loss.mean)
    offset: Any = {"xytext": (5, 5), "textcoords": "offset points", "fontsize": 9}
    for (text, size), height in heights.items():
        axes.annotate(text, (size, height), bbox=TEXT_BOX, zorder=1.5, **offset)
    axes.set_xscale("log")
    axes.margins(0.12)
    set_log_ticks(axes.xaxis, *axes.get_xlim(), size_label)
    axes.set_xlabel(f"{'Slow-link' if shares else 'Total'} bytes per step, all workers (log scale)")
    axes.set_ylabel(f"Final {loss_label(comparison.runs, comparison.final_kind).lower()}")
    add_line_legend(figure, {}, entries)
    return figure


def _draw_series(axes: Axes, name: str, x: Sequence[float], y: Sequence[float], styles: Sequence[LineStyle]) -> Line2D:
    """Join a series in the style of its highest rank, and give each point the marker that its method has elsewhere."""
    [line] = axes.plot(x, y, label=name, **styles[-1].keywords(markevery=[len(x) - 1]))
    for point in range(len(x) - 1):
        axes.plot(x[point], y[point], gid="point", **styles[point].keywords(linestyle="none"))
    return line


def _format_rank(sweep: OrderedSweep, value: float) -> str:
    if not sweep.key.endswith("fraction"):
        return f"{value:g}"
    return "d" if value == 1 else f"d/{1 / value:g}" if (1 / value).is_integer() else f"{value:g} d"
