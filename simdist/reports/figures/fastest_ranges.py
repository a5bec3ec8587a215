"""The shaded ranges of bandwidth in a chart, with what is fastest in each and the crossovers between them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes

from simdist.reports.compare.fastest_ranges import FastestRange
from simdist.reports.figures.print_width import estimate_text_share, get_text_capacity
from simdist.reports.figures.style import ONE_SITE_LINE, REFERENCE_LINE, LineStyle, wrap_label

#: width of a marker, as a fraction of the axes' width
MARKER_WIDTH = 0.022
#: the top of the strip of names, and the height of a row of crossovers above it, in heights of the axes
_STRIP_TOP = 1.11
_ROW_HEIGHT = 0.055


def get_range_color(fastest: FastestRange, styles: Mapping[str, LineStyle]) -> str:
    """Return the color of the line that is fastest in a range."""
    return str(ONE_SITE_LINE["color"]) if fastest.is_one_site else styles[fastest.labels[0]].color


def shade_ranges(axes: Axes, ranges: Sequence[FastestRange], styles: Mapping[str, LineStyle]) -> None:
    """Shade each range. All labels go above the axes, where no line crosses them."""
    for fastest in ranges:
        shade: Any = {"facecolor": get_range_color(fastest, styles), "linewidth": 0, "zorder": 0}
        axes.axvspan(fastest.low, fastest.high, alpha=0.09, gid="range", **shade)
        axes.axvspan(fastest.low, fastest.high, 1, _STRIP_TOP, alpha=0.25, clip_on=False, gid="winner", **shade)
        _name_range(axes, fastest, styles)
    row_ends: dict[int, float] = {}
    for fastest in ranges:
        if fastest.end is None:
            continue
        text = f"one site up to {fastest.end.text}" if fastest.is_one_site else fastest.end.text
        half = estimate_text_share(text) / 2
        right = _locate(axes, fastest.high) + estimate_text_share(fastest.end.text) / 2  # centers the rate on its line
        middle = min(max(right - half, half), 1 - half)
        row = next((row for row, end in row_ends.items() if end < middle - half), len(row_ends))
        row_ends[row] = middle + half
        axes.axvline(fastest.high, 0, _STRIP_TOP + 0.01, zorder=1, clip_on=False, gid="crossover", **REFERENCE_LINE)
        height = _STRIP_TOP + 0.025 + row * _ROW_HEIGHT
        axes.text(middle, height, text, transform=axes.transAxes, ha="center", fontsize=8.5, color="#333333")


def _name_range(axes: Axes, fastest: FastestRange, styles: Mapping[str, LineStyle]) -> None:
    """Write the name of the fastest choice on up to two lines, or draw its markers if that does not fit."""
    left = _locate(axes, fastest.low)
    width = _locate(axes, fastest.high) - left
    height = (1 + _STRIP_TOP) / 2
    for name in fastest.names:
        text = wrap_label(name, max(1, int(width / estimate_text_share("x"))))
        if text.count("\n") < 2 and text.split() == name.split():
            axes.text(left + width / 2, height, text, transform=axes.transAxes, ha="center", va="center", fontsize=8.5)
            return
    labels = [label for label in (*fastest.labels, *fastest.rivals) if label in styles]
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
