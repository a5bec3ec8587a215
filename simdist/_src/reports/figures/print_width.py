"""Figures at the width at which a paper prints them, so that they need no scaling and their text stays legible."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import pairwise
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.lines import Line2D
from matplotlib.text import Text
from matplotlib.ticker import FixedLocator

from simdist._src.base.errors import InputError
from simdist._src.reports.figures.style import WIDTH, with_style, wrap_label

#: one column of a two-column paper, and the range of widths, in inches
COLUMN_WIDTH, MIN_WIDTH, MAX_WIDTH = 3.25, 2.5, 20.0
#: ``pt`` is TeX's point, in which LaTeX prints ``\the\columnwidth``
_UNITS_PER_INCH = {"in": 1.0, "cm": 2.54, "mm": 25.4, "pt": 72.27}
#: Text shrinks with the figure, but tick labels stay at 7 points or more.
_MIN_TEXT_SCALE = 0.74
_PRINT_DPI = 300
#: the share of the axes' width that a character takes at the standard width
_CHARACTER_SHARE = 0.0145

_width: ContextVar[float] = ContextVar("width", default=WIDTH)


def parse_figure_width(value: float | str | None, key: str) -> float | None:
    """Return a width in inches, or None for None.

    Raises:
        InputError: naming ``key``, unless ``value`` is ``column``, inches, or a length in a supported unit and range.
    """
    if value is None:
        return None
    if value == "column":
        return COLUMN_WIDTH
    match = re.fullmatch(rf"\s*([0-9]+\.?[0-9]*)\s*({'|'.join(_UNITS_PER_INCH)})?\s*", str(value))
    if match and MIN_WIDTH <= (inches := float(match[1]) / _UNITS_PER_INCH[match[2] or "in"]) <= MAX_WIDTH:
        return inches
    raise InputError(
        f"{key}: got {value!r}; expected column ({COLUMN_WIDTH}in), or a width from {MIN_WIDTH:g}in to "
        f"{MAX_WIDTH:g}in such as 5.5in, 84mm, 8.4cm or 241pt"
    )


@contextmanager
def drawing_for_width(inches: float | None) -> Iterator[None]:
    """Make figures choose the labels inside their axes for the width that :func:`fit_to_width` will give them."""
    token = _width.set(inches or WIDTH)
    try:
        yield
    finally:
        _width.reset(token)


def get_line_capacity() -> float:
    """Return how much text fits across the whole figure, relative to a figure of the standard width."""
    return _width.get() / _choose_text_scale(_width.get()) / WIDTH


def get_text_capacity() -> float:
    """Return how much text fits across the axes, relative to a figure of the standard width."""
    inches, margins = _width.get(), 1.0
    return (inches / _choose_text_scale(inches) - margins) / (WIDTH - margins)


def estimate_text_share(text: str) -> float:
    """Return the share of the axes' width that a label takes."""
    return len(text) * _CHARACTER_SHARE / get_text_capacity()


def _choose_text_scale(inches: float) -> float:
    return min(1.0, max(_MIN_TEXT_SCALE, inches / WIDTH))


@with_style
def fit_to_width(figure: Figure, inches: float) -> None:
    """Resize a figure of the standard width, reflowing its legends and labels and dropping ticks that would collide."""
    scale = _choose_text_scale(inches)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from font")
        figure.set_dpi(_PRINT_DPI)
        legend_pixels = sum(legend.get_window_extent().height for legend in figure.legends)
        height = scale * (figure.get_figheight() - legend_pixels / _PRINT_DPI)
        _scale_artists(figure, scale)
        figure.set_figwidth(inches)
        legend_pixels = sum(_reflow_legend(figure, legend) for legend in [*figure.legends])
        figure.set_figheight(height + legend_pixels / _PRINT_DPI)
        for text in figure.texts:
            _wrap_text(text, figure.bbox.height if text.get_rotation() else 0.98 * figure.bbox.width)
        for _ in range(2):  # wrapped labels move the axes
            figure.draw_without_rendering()
            for axes in figure.axes:
                _fit_labels(axes)
        for axes in figure.axes:
            _thin_ticks(axes)


def _scale_artists(figure: Figure, scale: float) -> None:
    for artist in dict.fromkeys(figure.findobj()):
        if isinstance(artist, Text):
            artist.set_fontsize(scale * float(artist.get_fontsize()))
        elif isinstance(artist, Line2D):
            artist.set(linewidth=scale * artist.get_linewidth(), markersize=scale * artist.get_markersize())
        elif isinstance(artist, LineCollection):
            artist.set_linewidth((scale * np.asarray(artist.get_linewidth())).tolist())


def _reflow_legend(figure: Figure, legend: Legend) -> float:
    """Replace a legend by one with as many columns as fit, and return its height in pixels."""
    for text in legend.get_texts():
        _wrap_text(text, 0.78 * figure.bbox.width)
    handles: Any = legend.legend_handles
    labels = [text.get_text() for text in legend.get_texts()]
    look: Any = {"handlelength": min(legend.handlelength, 3.0), "handletextpad": 0.5, "columnspacing": 1.0}
    for columns in dict.fromkeys(math.ceil(len(labels) / rows) for rows in range(1, len(labels) + 1)):
        size = legend.get_texts()[0].get_fontsize()
        legend.remove()
        legend = figure.legend(handles, labels, loc="outside upper center", ncols=columns, fontsize=size, **look)
        if legend.get_window_extent().width <= figure.bbox.width:
            break
    return legend.get_window_extent().height


def _fit_labels(axes: Axes) -> None:
    titles = [child for child in axes.get_children() if isinstance(child, Text) and child not in axes.texts]
    for text in (axes.xaxis.label, *titles):
        _wrap_text(text, axes.bbox.width)
    _wrap_text(axes.yaxis.label, axes.bbox.height)


def _wrap_text(text: Text, pixels: float) -> None:
    """Wrap a horizontal or vertical text until it is at most ``pixels`` long."""
    lines = re.sub(r" (?=\w?bit/s)", "\N{NO-BREAK SPACE}", text.get_text()).split("\n")
    for characters in range(max(map(len, lines)) - 1, 7, -2):
        extent = text.get_window_extent()
        if (extent.height if text.get_rotation() else extent.width) <= pixels:
            return
        text.set_text("\n".join(wrap_label(line, characters) for line in lines))


def _thin_ticks(axes: Axes) -> None:
    """Keep every n-th tick of the x-axis, for the smallest n at which the labels are a few points apart."""
    low, high = sorted(axes.get_xlim())
    labels = [label for label in axes.get_xticklabels() if low <= label.get_position()[0] <= high]
    boxes = [label.get_window_extent().padded(0.025 * _PRINT_DPI) for label in labels]
    stride = 1
    while any(one.overlaps(other) for one, other in pairwise(boxes[::stride])):
        stride += 1
    axes.xaxis.set_major_locator(FixedLocator([label.get_position()[0] for label in labels[::stride]]))
