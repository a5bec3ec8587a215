"""The map of the fastest method over bandwidth and latency."""

from __future__ import annotations

import numpy as np
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.link_map import LinkMap, rank_links
from simdist._src.reports.compare.verdict import TIE
from simdist._src.reports.figures.bandwidth_figures import RETIME_HINT
from simdist._src.reports.figures.best_method import FAINT, draw_winners, fill_region
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import (
    GRAY,
    add_legend_above,
    assign_styles,
    new_figure,
    set_bandwidth_axis,
    set_log_ticks,
    with_style,
)

LINK_FIGURE = "best_by_link"
_POINTS = 240


def draw_best_by_link(comparison: Comparison) -> ReportFigure:
    """Return the figure of the fastest choice by link, or why there is none."""
    title = "Fastest method by bandwidth and latency"
    if (links := comparison.link_map) is None:
        reason = comparison.link_obstacle or "fewer than two choices reach a target"
        return ReportFigure(LINK_FIGURE, title, "", None, reason, applicable=bool(comparison.link_obstacle))
    if len(comparison.timings.common) < 2:
        return ReportFigure(LINK_FIGURE, title, "", None, f"the runs share one bandwidth; {RETIME_HINT}")
    caption = f"{links.note} White areas are ties."
    return ReportFigure(LINK_FIGURE, title, caption, plot_best_by_link(comparison, links), names_winner=True)


@with_style
def plot_best_by_link(comparison: Comparison, links: LinkMap) -> Figure:
    """Draw the region in which each choice is fastest to the target."""
    rates = np.geomspace(*links.drawn_rates, _POINTS)
    latencies = np.geomspace(*links.drawn_latencies, _POINTS)
    ranking = rank_links(comparison.race, links, comparison.target.loss, rates, latencies[:, None])
    unknown = np.isnan(ranking.least).any(axis=0)
    figure, [axes] = new_figure(4.2)
    set_bandwidth_axis(axes, links.drawn_rates)
    axes.set(xlim=links.drawn_rates, yscale="log", ylim=links.drawn_latencies, ylabel="One-way latency (log scale)")
    set_log_ticks(axes.yaxis, *links.drawn_latencies, lambda latency: f"{1e3 * latency:g} ms")
    axes.set_title(f"Fastest to {comparison.target.goal}", fontsize=10)
    axes.grid(False)
    masks = {label: (ranking.winner == index) & ~unknown for index, label in enumerate(ranking.names)}
    ties = (ranking.winner == TIE) & ~unknown
    undecided = ranking.is_undecided.any(axis=0) & ~unknown
    entries = draw_winners(axes, (rates, latencies), masks, ties, undecided, assign_styles(comparison))
    if unknown.any():
        fill_region(axes, (rates, latencies), unknown, GRAY, "", FAINT)
        entries.append((Patch(facecolor=GRAY), "not interpolated"))
    add_legend_above(figure, entries, handlelength=2.2, handleheight=1.1)
    return figure
