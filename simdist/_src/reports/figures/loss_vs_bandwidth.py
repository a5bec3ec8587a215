"""The loss that each method reaches within a simulated time, against bandwidth."""

from __future__ import annotations

from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.losses_in_time import (
    choose_time_limit,
    list_timed_methods,
    measure_losses,
    measure_one_site_loss,
)
from simdist._src.reports.figures.bandwidth_figures import RETIME_HINT
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import (
    GRAY,
    ONE_SITE_LINE,
    add_line_legend,
    assign_styles,
    band_opacity,
    loss_label,
    new_figure,
    set_bandwidth_axis,
    with_style,
)
from simdist._src.reports.figures.time_vs_bandwidth import LINE_POINTS, NEAR_MISS_OPACITY
from simdist._src.reports.summary_tables.base import seconds_text

LOSS_FIGURE = "loss_vs_bandwidth"


def draw_loss_vs_bandwidth(comparison: Comparison) -> ReportFigure:
    """Return the figure of the loss within a time, or why there is none."""
    if not list_timed_methods(comparison):
        reason = f"it needs losses and times at several bandwidths; {RETIME_HINT}"
        return ReportFigure(LOSS_FIGURE, "Loss within a time", "", None, reason, applicable=False)
    limit = choose_time_limit(comparison)
    title = f"Lowest {comparison.target.kind} loss within {seconds_text(limit)}, by bandwidth"
    caption = "Lower is better. A line is flat where the longest run fits into the time, and ends at its first loss."
    if comparison.seeds > 1:
        caption += " Bands are 95% confidence intervals over seeds."
    return ReportFigure(LOSS_FIGURE, title, caption, _plot_losses(comparison, limit), names_winner=True)


@with_style
def _plot_losses(comparison: Comparison, limit: float) -> Figure:
    figure, [axes] = new_figure(4.3)
    styles = assign_styles(comparison)
    rates = comparison.timings.common
    dense = np.union1d(np.geomspace(rates[0], rates[-1], LINE_POINTS)[1:-1], rates)
    methods = [method for method in list_timed_methods(comparison) if method in comparison.shown]
    drawn = {}
    entries: list[tuple[Any, str]] = []
    is_cut_short = False
    for method in methods:
        losses, is_final = measure_losses(comparison, method, limit, dense)
        if not np.isfinite(losses.mean).any():
            entries.append((Line2D([], [], linestyle="none"), f"{method.label}: no loss yet"))
            continue
        style = drawn[method.label] = styles[method.label]
        look = style.keywords(markevery=np.isin(dense, rates))
        axes.plot(dense, losses.mean, label=method.label, alpha=NEAR_MISS_OPACITY, **look)
        axes.plot(dense, np.where(is_final, losses.mean, np.nan), **look)
        if losses.count > 1:
            band: Any = {"color": style.color, "alpha": band_opacity(len(methods)), "linewidth": 0}
            axes.fill_between(dense, losses.low, losses.high, **band)
        is_cut_short |= bool((np.isfinite(losses.mean) & ~is_final).any())
    for label, (losses, is_final) in measure_one_site_loss(comparison, limit).items():
        look = ONE_SITE_LINE if is_final[0] else ONE_SITE_LINE | {"alpha": NEAR_MISS_OPACITY * ONE_SITE_LINE["alpha"]}
        entries.append((axes.axhline(losses.mean[0], gid="one site", **look), label))
        is_cut_short |= not is_final[0]
    if is_cut_short:
        entries.append((Line2D([], [], color=GRAY, alpha=NEAR_MISS_OPACITY), "pale: read mid-schedule"))
    # With few seeds, the bands would set the scale and flatten the lines.
    values = np.concatenate([[np.nan], *(line.get_ydata() for line in axes.lines)])
    if drawn and (margin := 0.05 * (np.nanmax(values) - np.nanmin(values))):
        axes.set_ylim(np.nanmin(values) - margin, np.nanmax(values) + margin)
    set_bandwidth_axis(axes, rates)
    axes.set_ylabel(f"{loss_label(comparison.runs, comparison.target.kind)}\nwithin a simulated {seconds_text(limit)}")
    add_line_legend(figure, drawn, entries)
    return figure
