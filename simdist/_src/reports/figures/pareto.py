"""Pareto fronts of final loss against bytes and simulated time."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, MaxNLocator

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.confidence_intervals import Interval, mean_interval
from simdist._src.reports.figures.bytes import slow_link_shares
from simdist._src.reports.figures.style import (
    GRAY,
    add_line_legend,
    assign_styles,
    choose_run_time_unit,
    loss_label,
    new_figure,
    plain_number,
    set_log_ticks,
    size_label,
    with_style,
)


@with_style
def plot_pareto(comparison: Comparison) -> Figure:
    """Draw each method's final loss, with its confidence interval, against total bytes and simulated time."""
    places = comparison.data.panel_networks
    ends = {title: places[title] for title in dict.fromkeys((next(iter(places)), list(places)[-1]))}
    totals = {run: float(run.steps["sent_bytes_total"][run.final_row]) for run in comparison.shown_runs}
    shares = slow_link_shares(comparison.shown_runs)
    costs = {"Slow-link bytes, all workers": {run: totals[run] * shares[run] for run in shares}} if shares else {}
    if not (shares and np.allclose([*shares.values()], 1)):
        costs["Total bytes, all workers"] = totals
    byte_panels = len(costs)
    for title, tables in ends.items():
        where = "as configured" if title == OWN_NETWORK else f"at {title}"
        seconds = {run: float(steps["simulated_seconds"][run.final_row]) for run, steps in tables.items()}
        scale, unit = choose_run_time_unit(min(seconds.values()))
        costs[f"Simulated {unit} {where}"] = {run: value / scale for run, value in seconds.items()}
    figure, panels = _arrange_panels(byte_panels, len(ends))
    styles = assign_styles(comparison)
    losses: dict[str, Interval[float]] = {
        label: mean_interval([*values.values()])
        for label, values in comparison.data.final_losses.items()
        if all(map(math.isfinite, values.values()))
    }
    for at, (axes, (title, cost)) in enumerate(zip(panels, costs.items(), strict=True)):
        points = {
            method.label: (float(np.mean([cost[run] for run in method.averaged_runs])), losses[method.label])
            for method in comparison.shown
            if method.label in losses
        }
        for label, (x, loss) in points.items():
            look = styles[label].keywords(linestyle="none", markersize=7.5)
            half = loss.half_width if math.isfinite(loss.half_width) else None
            axes.errorbar(x, loss.mean, yerr=half, capsize=3, elinewidth=1.2, label=label, gid="point", **look)
        front = _front([(x, loss.mean) for x, loss in points.values()])
        axes.plot(*zip(*front, strict=True), color=GRAY, linewidth=1.0, drawstyle="steps-post", zorder=1, gid="front")
        _set_cost_axis(axes, title, [x for x, _ in points.values()], size_label if at < byte_panels else plain_number)
    figure.supylabel(f"Final {loss_label(comparison.runs, comparison.final_kind).lower()}", fontsize=10)
    add_line_legend(figure, {label: styles[label] for label in losses})
    return figure


def _arrange_panels(byte_panels: int, time_panels: int) -> tuple[Figure, list[Axes]]:
    """Return a figure with at most two panels per row: bytes above times, if there are more."""
    figure, panels = new_figure(3.7, 2)
    if byte_panels + time_panels > 2:
        figure.clear()
        figure.set_figheight(5.2)
        rows = [["bytes 1", f"bytes {byte_panels}"], ["time 1", f"time {time_panels}"]]
        gaps = {"hspace": 0.06, "wspace": 0.06}
        panels = [*figure.subplot_mosaic(cast("Any", rows), sharey=True, gridspec_kw=gaps).values()]
    return figure, panels


def _set_cost_axis(axes: Axes, title: str, costs: Sequence[float], text: Callable[[float], str]) -> None:
    """Give the x-axis round ticks; it is logarithmic only if the costs differ more than fourfold."""
    low, high = min(costs), max(costs)
    if high > 4 * low:
        margin = (high / low) ** 0.1
        axes.set_xscale("log")
        axes.set_xlim(low / margin, high * margin)
        set_log_ticks(axes.xaxis, *axes.get_xlim(), text, most=4)
        title += "\n(log scale)"
    else:
        margin = max(0.12 * (high - low), 0.05 * high)  # nearly equal costs should look so
        axes.set_xlim(low - margin, high + margin)
        axes.xaxis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: text(value)))
    axes.set_xlabel(title, fontsize=9)


def _front(points: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the non-dominated points, sorted by their first coordinate.

    >>> _front([(1.0, 3.0), (2.0, 4.0), (3.0, 1.0)])
    [(1.0, 3.0), (3.0, 1.0)]
    """
    front: list[tuple[float, float]] = []
    for point in sorted(points):
        if not front or point[1] < front[-1][1]:
            front.append(point)
    return front
