"""The map of the fastest method over bandwidth and latency."""

from __future__ import annotations

import numpy as np
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.link_map import TOO_CLOSE, UNKNOWN, LinkMap, find_link_winners
from simdist.reports.compare.link_surface import ACCURACY
from simdist.reports.figures.bandwidth_figures import RETIME_HINT
from simdist.reports.figures.best_method import FAINT, HATCHES, ONE_SITE_SHADE, fill_region, label_region, lighten
from simdist.reports.figures.report_figure import ReportFigure
from simdist.reports.figures.style import (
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
    caption = f"{links.note} Leads are not tested for significance."
    return ReportFigure(LINK_FIGURE, title, caption, plot_best_by_link(comparison, links), names_winner=True)


@with_style
def plot_best_by_link(comparison: Comparison, links: LinkMap) -> Figure:
    """Draw the region in which each choice is fastest to the target."""
    rates = np.geomspace(*links.drawn_rates, _POINTS)
    latencies = np.geomspace(*links.drawn_latencies, _POINTS)
    labels = comparison.reaching
    seconds = [links.methods[label].interpolate(comparison.target.loss, rates, latencies[:, None]) for label in labels]
    styles = assign_styles(comparison)
    regions: dict[int, tuple[str, str | tuple[float, float, float], str]] = {
        at: (label, lighten(styles[label].color, 0.6), HATCHES[at % len(HATCHES)]) for at, label in enumerate(labels)
    }
    if alone := comparison.one_site:
        regions[len(seconds)] = (alone.label, ONE_SITE_SHADE, "")
        seconds.append(np.full_like(seconds[0], alone.seconds))
    regions |= {TOO_CLOSE: (f"lead below {ACCURACY:.0%}", "white", ""), UNKNOWN: ("not interpolated", GRAY, "")}
    winners = find_link_winners(np.array(seconds))
    figure, [axes] = new_figure(4.2)
    set_bandwidth_axis(axes, links.drawn_rates)
    axes.set(xlim=links.drawn_rates, yscale="log", ylim=links.drawn_latencies, ylabel="One-way latency (log scale)")
    set_log_ticks(axes.yaxis, *links.drawn_latencies, lambda latency: f"{1e3 * latency:g} ms")
    axes.set_title(f"Fastest to {comparison.target.goal}", fontsize=10)
    axes.grid(False)
    entries = []
    for index, (name, color, hatch) in regions.items():
        if (where := winners == index).any():
            fill_region(axes, (rates, latencies), where, color, hatch, FAINT)
            label_region(axes, (rates, latencies), where, name)
            entries.append((Patch(facecolor=color, hatch=hatch, edgecolor=FAINT), name))
    add_legend_above(figure, entries, handlelength=2.2, handleheight=1.1)
    return figure
