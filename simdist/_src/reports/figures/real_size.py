"""Time against bandwidth at real size, with the interval of each method's tokens."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
from matplotlib.artist import Artist
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from simdist._src.base.settings.units import SECONDS_PER_DAY, format_count
from simdist._src.reports.compare.conditions import summarize_differences
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.figures.fastest_ranges import shade_ranges
from simdist._src.reports.figures.footnote import add_footnote
from simdist._src.reports.figures.style import (
    GRAY,
    LINE_STYLES,
    ONE_SITE_LINE,
    LineStyle,
    add_legend_above,
    line_styles,
    new_figure,
    plain_number,
    set_bandwidth_axis,
    set_log_ticks,
    with_style,
    wrap_label,
)
from simdist._src.reports.figures.time_vs_bandwidth import LINE_POINTS, NEAR_MISS_OPACITY

_BAND_OPACITY = 0.14
#: The axis ends at this multiple of the longest time that is the fastest anywhere, so that the bands stay visible.
_MAX_SLOWDOWN = 30


def assign_choice_styles(comparison: RealSizeComparison) -> dict[str, LineStyle]:
    """Return the style of each choice across sites that is drawn: the fastest anywhere, and then on the own link."""
    across = [label for label, choice in comparison.choices.items() if not choice.is_one_site]

    def rank(label: str) -> tuple[bool, bool, bool, float]:
        multiplier = comparison.get_multiplier(label)
        leads = any(label in span.labels[:1] for span in comparison.ranges)
        [seconds] = interpolate_seconds(comparison.scale_times(label, multiplier.shown), [comparison.bandwidth])
        return not leads, not multiplier.is_baseline, math.isinf(multiplier.value), seconds

    drawn = sorted(across, key=rank)[: len(LINE_STYLES)]
    return line_styles([label for label in across if label in drawn])


@with_style
def plot_real_size(comparison: RealSizeComparison) -> Figure:
    """Draw the days to the baseline's loss against bandwidth (log-log), and shade where what is fastest."""
    figure, [axes] = new_figure(4.5)
    styles = assign_choice_styles(comparison)
    rates = comparison.rates
    dense = np.union1d(np.geomspace(rates[0], rates[-1], LINE_POINTS), rates)
    entries: list[tuple[Artist, str]] = []
    lines = []
    for label in [*styles, *(label for label in comparison.time_curves if comparison.choices[label].is_one_site)]:
        days = interpolate_seconds(comparison.scale_times(label, 1 / SECONDS_PER_DAY), dense)
        multiplier = comparison.get_multiplier(label)
        look = styles[label].keywords(markevery=np.isin(dense, rates)) if label in styles else {**ONE_SITE_LINE}
        low, high = comparison.find_interval(comparison.choices[label].method)
        if multiplier.bound:
            look["alpha"] = NEAR_MISS_OPACITY
        if math.isinf(high):
            high = multiplier.shown
        axes.fill_between(dense, low * days, high * days, color=look["color"], alpha=_BAND_OPACITY, linewidth=0)
        lines.append(multiplier.shown * days)
        [line] = axes.plot(dense, lines[-1], label=label, **look)
        remark = ", not as measured" * (label in comparison.changed_methods)
        entries.append((line, f"{label} ({multiplier.text}{remark})" if label in styles else label))
    bottom = axes.dataLim.y0 / 1.15
    top = 1.15 * min(axes.dataLim.y1, max(_MAX_SLOWDOWN * np.min(lines, axis=0).max(), 2 * np.min(lines, axis=1).max()))
    # On slower links, every curve across sites is above the axes.
    start = dense[np.argmax(np.min(lines[: len(styles) or None], axis=0) <= top)]
    set_bandwidth_axis(axes, rates)
    axes.set_xlim(left=start / 1.15)
    setup = ", ".join(filter(None, [comparison.caption, comparison.batch_text]))
    axes.set_xlabel(f"Bandwidth between sites (log scale)\n{wrap_label(setup, 70)}")
    axes.set_yscale("log")
    axes.set_ylim(bottom, top)
    set_log_ticks(axes.yaxis, bottom, top, plain_number)
    axes.set_ylabel(wrap_label(f"Planned days for {comparison.model} to {comparison.goal} (log scale)", 42))
    shade_ranges(
        axes, [replace(span, low=max(span.low, start)) for span in comparison.ranges if span.high > start], styles
    )
    entries.append((Patch(color=GRAY, alpha=_BAND_OPACITY, linewidth=0), comparison.uncertainty.name))
    if omitted := sum(not choice.is_one_site for choice in comparison.choices.values()) - len(styles):
        entries.append((Patch(visible=False), f"{omitted} more in the table"))
    add_legend_above(figure, entries)
    size = comparison.measured_parameters
    origin = (
        f"measured at {format_count(size)}, planned at {format_count(comparison.parameters)} parameters" if size else ""
    )
    parts = [f"in parentheses: token multipliers {origin}".strip(), summarize_differences(comparison.differences)]
    add_footnote(axes, "; ".join(filter(None, parts)))
    return figure
