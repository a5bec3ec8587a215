"""The time to the target against bandwidth, for the model that was trained and for a planned one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.fastest_ranges import Crossover, FastestRange, find_fastest_ranges
from simdist.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist.reports.compare.real_size import RealSizeComparison
from simdist.reports.compare.second_size import find_second_size
from simdist.reports.figures.fastest_ranges import shade_ranges
from simdist.reports.figures.report_figure import ReportFigure
from simdist.reports.figures.style import (
    GRAY,
    ONE_SITE_LINE,
    TEXT_BOX,
    LineStyle,
    add_line_legend,
    assign_styles,
    choose_run_time_unit,
    new_grid,
    plain_number,
    set_bandwidth_axis,
    set_log_ticks,
    with_style,
    wrap_label,
)
from simdist.reports.figures.time_vs_bandwidth import LINE_POINTS
from simdist.reports.page.experiment_summary import summarize_assumptions
from simdist.settings.units import format_count

SIZES_FIGURE = "time_at_two_sizes"
#: An axis ends at this multiple of its shortest time, so that the crossovers stay visible.
_MAX_SLOWDOWN = 25


def draw_two_sizes(comparison: Comparison) -> ReportFigure:
    """Return the figure of both sizes, or why there is none."""
    title = "Time to the target, as trained and at real size"
    planned = find_second_size(comparison)
    if planned is None or not (comparison.ranges_across_sites and planned.ranges):
        reason = "it needs a sweep with at_size, and two methods that reach the target at several bandwidths"
        return ReportFigure(SIZES_FIGURE, title, "", None, reason, applicable=False)
    caption = (
        "Lower is faster, and shading shows what is fastest. Rings mark where a method stops beating the one that wins "
        f"on the fastest link. {planned.extrapolation} {' '.join(planned.condition_notes)}"
    )
    return ReportFigure(SIZES_FIGURE, title, caption.strip(), _plot_sizes(comparison, planned))


def find_break_evens(curves: Mapping[str, TimeCurve], reference: str) -> dict[str, Crossover]:
    """Return the bandwidth up to which a method beats ``reference``, for those that lead only on the slower links."""
    found = {}
    for label in (label for label in curves if label != reference and reference in curves):
        ranges = find_fastest_ranges({name: curves[name] for name in (reference, label)}, {})
        if ranges[-1].labels[0] == reference and ranges[-1].start:
            found[label] = ranges[-1].start
    return dict(sorted(found.items(), key=lambda item: -item[1].rate))


@with_style
def _plot_sizes(comparison: Comparison, planned: RealSizeComparison) -> Figure:
    figure, [[upper], [lower]] = new_grid(7.4, 2, 1)
    styles = assign_styles(comparison)
    reference = comparison.ranges_across_sites[-1].labels[0]
    curves = {**comparison.time_curves, **comparison.one_site_curve}
    unit = _draw_panel(upper, curves, comparison.timings.common, comparison.ranges, styles, reference)
    size = f" with {format_count(planned.measured_parameters)} parameters" if planned.measured_parameters else ""
    devices = dict.fromkeys(run.conditions["compute"]["device"] for run in comparison.shown_runs)
    _name_panel(upper, f"Trained{size}, timed as {' or '.join(devices)}", summarize_assumptions(comparison))
    upper.set_ylabel(f"Simulated {unit} to\n{comparison.target.goal}")
    kept = [label for label in planned.time_curves if label in styles or planned.choices[label].is_one_site]
    curves = {label: planned.time_curves[label] for label in kept}
    unit = _draw_panel(lower, curves, [*next(iter(curves.values()))], planned.ranges, styles, reference)
    _name_panel(lower, f"Planned for {planned.model}", f"{planned.caption}, {planned.batch_text}")
    lower.set_ylabel(wrap_label(f"Planned {unit} to {planned.goal}", 30))
    lower.set_xlabel("Bandwidth between sites (all axes are logarithmic)")
    drawn = {label: style for label, style in styles.items() if label in comparison.time_curves}
    entries: list[tuple[Any, str]] = [(Line2D([], [], **ONE_SITE_LINE), "one site alone")]
    entries += [(Line2D([], [], linestyle="none"), f"{label}: not reached") for label in styles if label not in drawn]
    add_line_legend(figure, drawn, entries)
    return figure


def _name_panel(axes: Axes, name: str, details: str) -> None:
    lines = wrap_label(details, 88)
    axes.set_title(name, loc="left", fontsize=10, fontweight="bold", pad=48 + 10 * lines.count("\n"))
    place: Any = {"xycoords": "axes fraction", "xytext": (0, 36), "textcoords": "offset points"}
    axes.annotate(lines, (0, 1), fontsize=8, color=GRAY, **place)


def _draw_panel(
    axes: Axes,
    curves: Mapping[str, TimeCurve],
    rates: Sequence[float],
    ranges: Sequence[FastestRange],
    styles: Mapping[str, LineStyle],
    reference: str,
) -> str:
    """Draw the curves, of which the one without a style is one site alone, and return the unit of their times."""
    dense = np.union1d(np.geomspace(rates[0], rates[-1], LINE_POINTS), rates)
    shortest = min(min(curve.values()) for curve in curves.values())
    scale, unit = choose_run_time_unit(shortest)
    for label, curve in curves.items():
        look = styles[label].keywords() | {"markevery": np.isin(dense, rates)} if label in styles else ONE_SITE_LINE
        axes.plot(dense, interpolate_seconds(curve, dense) / scale, label=label, **look)
    break_evens = find_break_evens({label: curves[label] for label in curves if label in styles}, reference)
    lines = [(f"Faster than {reference} below", "#333333")] * bool(break_evens)
    for label, crossover in break_evens.items():
        ring: Any = {"markersize": 11, "markerfacecolor": "none", "markeredgewidth": 1.6, "zorder": 4}
        seconds = interpolate_seconds(curves[label], [crossover.rate])
        axes.plot([crossover.rate], seconds / scale, "o", color=styles[label].color, gid=f"ring {label}", **ring)
        lines.append((f"{crossover.text}: {label}", styles[label].color))
    for row, (text, color) in enumerate(lines):
        place: Any = {"xytext": (-4, -5 - 12 * row), "textcoords": "offset points", "ha": "right", "va": "top"}
        axes.annotate(text, (1, 1), xycoords="axes fraction", color=color, fontsize=9, bbox=TEXT_BOX, **place)
    low = shortest / scale / 1.15
    slowest = max(min(curve.values()) for curve in curves.values()) / scale
    high = min(1.15 * axes.dataLim.y1, max(_MAX_SLOWDOWN * low, 2 * slowest))
    set_bandwidth_axis(axes, rates)
    axes.set_xlabel("")
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    set_log_ticks(axes.yaxis, low, high, plain_number)
    shade_ranges(axes, ranges, styles)
    return unit
