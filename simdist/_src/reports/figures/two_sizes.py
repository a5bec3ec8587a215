"""The time to the target against bandwidth, for the model that was trained and for a planned one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from simdist._src.base.settings.units import format_count
from simdist._src.reports.compare.break_evens import choose_reference_method, find_break_evens
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.second_size import find_second_size
from simdist._src.reports.figures.fastest_ranges import ROW_POINTS, mark_break_evens, shade_ranges
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import (
    GRAY,
    ONE_SITE_LINE,
    LineStyle,
    assign_styles,
    choose_run_time_unit,
    new_grid,
    plain_number,
    set_bandwidth_axis,
    set_log_ticks,
    with_style,
    wrap_label,
)
from simdist._src.reports.figures.time_vs_bandwidth import LINE_POINTS, NEAR_MISS_OPACITY, add_bound_legend
from simdist._src.reports.page.experiment_summary import summarize_assumptions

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
        "Lower is faster, shading shows the winner, and hatching a tie. Rings mark where a method stops beating the "
        f"best one without compression. {planned.extrapolation} {' '.join(planned.condition_notes)}"
    )
    return ReportFigure(SIZES_FIGURE, title, caption.strip(), _plot_sizes(comparison, planned))


@with_style
def _plot_sizes(comparison: Comparison, planned: RealSizeComparison) -> Figure:
    figure, [[upper], [lower]] = new_grid(7.4, 2, 1)
    styles = assign_styles(comparison)
    reference = choose_reference_method(comparison)
    curves = {**comparison.time_curves, **comparison.one_site_curve}
    unit, rows = _draw_panel(upper, curves, comparison.race, styles, reference, comparison.upper_bounds)
    size = f" with {format_count(planned.measured_parameters)} parameters" if planned.measured_parameters else ""
    devices = dict.fromkeys(run.conditions["compute"]["device"] for run in comparison.shown_runs)
    _name_panel(upper, f"Trained{size}, timed as {' or '.join(devices)}", summarize_assumptions(comparison), rows)
    upper.set_ylabel(f"Simulated {unit} to\n{comparison.target.goal}")
    kept = [label for label in planned.time_curves if label in styles or planned.choices[label].is_one_site]
    curves = {label: planned.time_curves[label] for label in kept}
    bounds = [label for label in kept if planned.get_multiplier(label).bound]
    unit, rows = _draw_panel(lower, curves, planned.race, styles, reference, bounds)
    _name_panel(lower, f"Planned for {planned.model}", f"{planned.caption}, {planned.batch_text}", rows)
    lower.set_ylabel(wrap_label(f"Planned {unit} to {planned.goal}", 30))
    lower.set_xlabel("Bandwidth between sites (all axes are logarithmic)")
    drawn = {label: style for label, style in styles.items() if label in comparison.time_curves}
    entries: list[tuple[Any, str]] = [(Line2D([], [], **style.keywords()), label) for label, style in drawn.items()]
    entries.append((Line2D([], [], **ONE_SITE_LINE), "one site alone"))
    entries += [(Line2D([], [], linestyle="none"), f"{label}: not reached") for label in styles if label not in drawn]
    add_bound_legend(figure, entries, {*bounds, *comparison.upper_bounds}, "at most")
    return figure


def _name_panel(axes: Axes, name: str, details: str, rows: int) -> None:
    """Write a title and its details above the ``rows`` of the ranges' limits."""
    bottom = 26 + ROW_POINTS * rows
    lines = wrap_label(details, 88)
    axes.set_title(name, loc="left", fontsize=10, fontweight="bold", pad=bottom + 12 + 10 * lines.count("\n"))
    place: Any = {"xycoords": "axes fraction", "xytext": (0, bottom), "textcoords": "offset points"}
    axes.annotate(lines, (0, 1), fontsize=8, color=GRAY, **place)


def _draw_panel(
    axes: Axes,
    curves: Mapping[str, TimeCurve],
    race: Race,
    styles: Mapping[str, LineStyle],
    reference: str | None,
    bounds: Collection[str],
) -> tuple[str, int]:
    """Draw the curves, of which the one without a style is one site alone, and the upper ``bounds`` are pale.

    Returns:
        The unit of their times, and the rows that the limits of the ranges take.
    """
    rates = race.rates
    dense = np.union1d(np.geomspace(rates[0], rates[-1], LINE_POINTS), rates)
    shortest = min(min(curve.values()) for curve in curves.values())
    scale, unit = choose_run_time_unit(shortest)
    for label, curve in curves.items():
        look = styles[label].keywords(markevery=np.isin(dense, rates)) if label in styles else ONE_SITE_LINE
        pale = {"alpha": NEAR_MISS_OPACITY} if label in bounds else {}
        axes.plot(dense, interpolate_seconds(curve, dense) / scale, label=label, **look | pale)
    low = shortest / scale / 1.15
    slowest = max(min(curve.values()) for curve in curves.values()) / scale
    high = min(1.15 * axes.dataLim.y1, max(_MAX_SLOWDOWN * low, 2 * slowest))
    set_bandwidth_axis(axes, rates)
    axes.set_xlabel("")
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    set_log_ticks(axes.yaxis, low, high, plain_number)
    rows = shade_ranges(axes, race.ranges, styles)
    assert race.uncertainty is not None  # both races are to a loss
    crossovers = find_break_evens(race.select(styles), reference)
    mark_break_evens(axes, crossovers, curves, scale, styles, race.uncertainty.name)
    return unit, rows
