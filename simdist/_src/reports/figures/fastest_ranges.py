"""The shaded ranges of bandwidth in a chart, with what is fastest in each and the crossovers between them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes

from simdist._src.reports.compare.fastest_ranges import Crossover, FastestRange, join_wide_ties
from simdist._src.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist._src.reports.figures.print_width import estimate_text_share, get_text_capacity
from simdist._src.reports.figures.style import ONE_SITE_LINE, REFERENCE_LINE, TEXT_BOX, LineStyle, wrap_label

#: width of a marker, as a fraction of the axes' width
MARKER_WIDTH = 0.022
#: the top of the strip of names, in heights of the axes
_STRIP_TOP = 1.11
#: the height of a row of limits above it, in points
ROW_POINTS = 11
TIE_COLOR = "#ffffff"
#: A tie is white and hatched in every figure.
TIE_AREA: Any = {"facecolor": TIE_COLOR, "edgecolor": "#c4c4c4", "hatch": "////", "linewidth": 0}


def get_range_color(fastest: FastestRange, styles: Mapping[str, LineStyle]) -> str:
    """Return the color of the line that wins a range, or that of a tie."""
    if fastest.is_tie:
        return TIE_COLOR
    return str(ONE_SITE_LINE["color"]) if fastest.is_one_site else styles[fastest.labels[0]].color


def shade_ranges(axes: Axes, ranges: Sequence[FastestRange], styles: Mapping[str, LineStyle]) -> int:
    """Shade each range, write the limits above the axes, and return how many rows those take."""
    ranges = join_wide_ties(ranges)
    for fastest in ranges:
        shade: Any = {"facecolor": get_range_color(fastest, styles), "linewidth": 0, "zorder": 0}
        axes.axvspan(fastest.low, fastest.high, alpha=0.09, gid="range", **shade)
        strip = shade | (TIE_AREA if fastest.is_tie else {"alpha": 0.25})
        axes.axvspan(fastest.low, fastest.high, 1, _STRIP_TOP, clip_on=False, gid="winner", **strip)
        if fastest.end and fastest.end.low and fastest.end.high:
            limits = fastest.end.low, fastest.end.high
            axes.axvspan(*limits, 1, _STRIP_TOP, clip_on=False, gid="interval", zorder=0.5, **TIE_AREA)
        _name_range(axes, fastest, styles)
    row_ends: dict[int, float] = {}
    for fastest in ranges:
        if fastest is ranges[-1]:
            continue
        text = fastest.end_text
        half = estimate_text_share(text) / 2
        middle = min(max(_locate(axes, fastest.high), half), 1 - half)
        row = next((row for row, end in row_ends.items() if end < middle - half), len(row_ends))
        row_ends[row] = middle + half
        axes.axvline(fastest.high, 0, _STRIP_TOP + 0.01, zorder=1, clip_on=False, gid="crossover", **REFERENCE_LINE)
        place: Any = {"xycoords": "axes fraction", "xytext": (0, 4 + row * ROW_POINTS), "textcoords": "offset points"}
        axes.annotate(text, (middle, _STRIP_TOP), ha="center", fontsize=8.5, color="#333333", **place)
    return len(row_ends)


def mark_break_evens(
    axes: Axes,
    crossovers: Sequence[Crossover],
    curves: Mapping[str, TimeCurve],
    scale: float,
    styles: Mapping[str, LineStyle],
    interval_name: str,
) -> None:
    """Ring each crossover with a reference method, draw its interval, and list it in the upper right corner.

    Args:
        scale: the seconds in a unit of the y-axis.
    """
    lines = [(f"Faster than {crossovers[0].above} below ({interval_name})", "#333333")] if crossovers else []
    left, right = axes.get_xlim()
    for crossover in crossovers:
        color = styles[crossover.below].color
        [height] = interpolate_seconds(curves[crossover.below], [crossover.rate]) / scale
        ring: Any = {"markersize": 10, "markerfacecolor": "none", "markeredgewidth": 1.6, "zorder": 4}
        axes.plot([crossover.rate], [height], "o", color=color, gid=f"ring {crossover.below}", **ring)
        ends = [crossover.low or left, crossover.high or right]
        axes.plot(ends, [height] * 2, "|-", color=color, linewidth=1.2, zorder=4, gid="interval", scalex=False)
        lines.append((f"{crossover.below}: {crossover.text}", color))
    for row, (text, color) in enumerate(lines):
        place: Any = {"xytext": (-4, -5 - 12 * row), "textcoords": "offset points", "ha": "right", "va": "top"}
        axes.annotate(text, (1, 1), xycoords="axes fraction", color=color, fontsize=9, bbox=TEXT_BOX, **place)


def _name_range(axes: Axes, fastest: FastestRange, styles: Mapping[str, LineStyle]) -> None:
    """Write the name of the fastest choice on up to two lines, or draw its markers if that does not fit."""
    left = _locate(axes, fastest.low)
    width = _locate(axes, fastest.high) - left
    height = (1 + _STRIP_TOP) / 2
    for name in fastest.names:
        text = wrap_label(name, max(1, int(width / estimate_text_share("x"))))
        if text.count("\n") < 2 and text.split() == name.split():
            place: Any = {"transform": axes.transAxes, "ha": "center", "va": "center"}
            axes.text(left + width / 2, height, text, fontsize=8.5, bbox=TEXT_BOX if fastest.is_tie else None, **place)
            return
    labels = [label for label in fastest.labels if label in styles]
    spacing = MARKER_WIDTH / get_text_capacity()
    for at, label in enumerate(labels if len(labels) * spacing <= width else ()):
        mark: Any = {**styles[label].keywords(), "linestyle": "none", "clip_on": False, "gid": "first"}
        axes.plot(
            [left + width / 2 + spacing * (at - (len(labels) - 1) / 2)], [height], transform=axes.transAxes, **mark
        )


def _locate(axes: Axes, rate: float) -> float:
    """Return a bandwidth's position as a fraction of the axes' width."""
    left, right = axes.get_xlim()
    return math.log(rate / left) / math.log(right / left)
