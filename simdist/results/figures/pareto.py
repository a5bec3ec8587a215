"""Pareto fronts of final loss against bytes and simulated time."""

from __future__ import annotations

import math

import numpy as np
from matplotlib.figure import Figure

from simdist.results.compare.comparison import OWN_NETWORK, Comparison
from simdist.results.compare.confidence_intervals import Interval, mean_interval
from simdist.results.figures.bytes import slow_link_shares
from simdist.results.figures.style import (
    GRAY,
    add_line_legend,
    assign_styles,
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
    places = comparison.panel_networks
    ends = {title: places[title] for title in dict.fromkeys((next(iter(places)), list(places)[-1]))}
    totals = {run: float(run.steps["sent_bytes_total"][-1]) for run in comparison.shown_runs}
    shares = slow_link_shares(comparison, comparison.shown_runs)
    costs = {"Slow-link bytes,\nall workers": {run: totals[run] * shares[run] for run in shares}} if shares else {}
    if not (shares and np.allclose([*shares.values()], 1)):
        costs["Total bytes,\nall workers"] = totals
    byte_panels = len(costs)
    for title, tables in ends.items():
        where = "as configured" if title == OWN_NETWORK else f"at {title}"
        costs[f"Simulated seconds\n{where}"] = {
            run: float(steps["simulated_seconds"][-1]) for run, steps in tables.items()
        }
    figure, panels = new_figure(3.7, len(costs))
    styles = assign_styles(comparison)
    losses: dict[str, Interval[float]] = {
        label: mean_interval([*values.values()])
        for label, values in comparison.final_losses.items()
        if all(map(math.isfinite, values.values()))
    }
    for at, (axes, (title, cost)) in enumerate(zip(panels, costs.items(), strict=True)):
        points = {
            method.label: (float(np.mean([cost[run] for run in method.averaged_runs])), losses[method.label])
            for method in comparison.shown
            if method.label in losses
        }
        for label, (x, loss) in points.items():
            look = styles[label].keywords() | {"linestyle": "none", "markersize": 7.5}
            half = loss.half_width if math.isfinite(loss.half_width) else None
            axes.errorbar(x, loss.mean, yerr=half, capsize=3, elinewidth=1.2, label=label, gid="point", **look)
        front = _front([(x, loss.mean) for x, loss in points.values()])
        axes.plot(*zip(*front, strict=True), color=GRAY, linewidth=1.0, drawstyle="steps-post", zorder=1, gid="front")
        every = [x for x, _ in points.values()]
        margin = (max(every) / min(every)) ** 0.1 if max(every) > min(every) > 0 else 2.0
        low, high = min(every) / margin, max(every) * margin
        axes.set_xscale("log")
        axes.set_xlim(low, high)
        set_log_ticks(
            axes.xaxis, low, high, size_label if at < byte_panels else plain_number, most=2 if len(costs) > 3 else 3
        )
        axes.tick_params(axis="x", labelsize=8.5)
        axes.set_xlabel(f"{title}\n(log scale)", fontsize=9)
    panels[0].set_ylabel(f"Final {loss_label(comparison.runs, comparison.final_kind).lower()}")
    add_line_legend(figure, {label: styles[label] for label in losses})
    return figure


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
