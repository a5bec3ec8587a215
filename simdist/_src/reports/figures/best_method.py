"""The map of the best method over bandwidth and target loss."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from simdist._src.reports.compare.best_method import ONE_SITE, TargetMap
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.figures.print_width import estimate_text_share
from simdist._src.reports.figures.style import (
    GRAY,
    REFERENCE_LINE,
    TEXT_BOX,
    LineStyle,
    add_legend_above,
    assign_styles,
    loss_label,
    new_figure,
    set_bandwidth_axis,
    with_style,
)
from simdist._src.runs.storage.schemas import Column

#: distinguish regions in grayscale
HATCHES = ("//", "\\\\", "..", "xx", "--", "oo", "||", "++", "**", "OO")
#: the color of hatches
FAINT = "#bbbbbb"
ONE_SITE_SHADE = "#e8e8e8"
#: covers a leader's color where it is not the winner yet
VEIL = (1.0, 1.0, 1.0, 0.65)


@with_style
def plot_best_by_target(comparison: Comparison, found: TargetMap) -> Figure:
    """Draw the winner by target loss and bandwidth."""
    figure, [axes] = new_figure(4.4)
    set_bandwidth_axis(axes, [found.rates[0], found.rates[-1]])
    axes.set_xlim(found.rates[0], found.rates[-1])
    masks = {name: found.winners == name for name in (ONE_SITE, *comparison.first_runs)}
    grid = found.rates, found.targets
    entries = draw_winners(axes, grid, masks, found.winners == "", found.undecided, assign_styles(comparison))
    axes.axhline(comparison.target.loss, gid="target", **REFERENCE_LINE)
    label_style: Any = {"xytext": (4, 0), "textcoords": "offset points", "va": "bottom", "fontsize": 9, "color": GRAY}
    place = (1, comparison.target.loss)
    axes.annotate(f"target\n{comparison.target.text}", place, xycoords=axes.get_yaxis_transform(), **label_style)
    axes.grid(False)
    axes.set_ylim(found.targets[0], found.targets[-1])
    axes.set_ylabel(f"Target {loss_label(comparison.runs, comparison.target.kind).lower()}")
    add_legend_above(figure, entries, handlelength=2.2, handleheight=1.1)
    return figure


def draw_winners(
    axes: Axes,
    grid: tuple[Column, Column],
    masks: Mapping[str, Any],
    ties: Any,
    undecided: Any,
    styles: Mapping[str, LineStyle],
) -> list[tuple[Any, str]]:
    """Fill and name the region that each choice wins, and return the legend entries.

    Args:
        masks: label -> where it wins: [y, x]. A label without a style is one site alone.
        ties: where there is no winner.
        undecided: where a method that misses the target may be faster. The leader's color is pale there.
    """
    entries: list[tuple[Any, str]] = []
    for name, where in masks.items():
        if where.any():
            color = lighten(styles[name].color, 0.6) if name in styles else ONE_SITE_SHADE
            hatch = HATCHES[[*styles].index(name) % len(HATCHES)] if name in styles else ""
            fill_region(axes, grid, where, color, hatch, FAINT)
            label_region(axes, grid, where & ~undecided, name)
            entries.append((Patch(facecolor=color, hatch=hatch, edgecolor=FAINT), name))
    if ties.any():
        label_region(axes, grid, ties, "tie")
        entries.append((Patch(facecolor="white", edgecolor=FAINT), "tie"))
    if (undecided := undecided & ~ties).any():
        fill_region(axes, grid, undecided, VEIL, "", FAINT)
        label_region(axes, grid, undecided, "undecided")
        entries.append((Patch(visible=False), "pale: with more steps, another may be faster"))
    return entries


def fill_region(axes: Axes, grid: tuple[Column, Column], where: Any, color: Any, hatch: str, lines: str) -> None:
    """Fill the mask ``where`` [y, x] over the x and y values of ``grid``."""
    if where.any():
        look: Any = {"colors": [color], "hatches": [hatch], "levels": [0.5, 1.5]}
        with rc_context({"hatch.color": lines}):
            axes.contourf(*grid, where.astype(float), **look)


def label_region(axes: Axes, grid: tuple[Column, Column], where: Any, name: str) -> None:
    """Write a method's name in its region of the plot, at the point farthest from the border, if the name fits."""
    from scipy.ndimage import distance_transform_edt, minimum_filter

    # a text line is about 1/16 of the axes' height
    size = math.ceil(where.shape[0] / 16), math.ceil(estimate_text_share(name) * where.shape[1])
    clearance = distance_transform_edt(np.pad(where, 1))[1:-1, 1:-1] * minimum_filter(where, size, mode="constant")
    if clearance.any():
        best = np.argwhere(clearance >= 0.95 * clearance.max())  # take the middle of an elongated region
        row, column = best[len(best) // 2]
        axes.text(grid[0][column], grid[1][row], name, ha="center", va="center", fontsize=9, bbox=TEXT_BOX)


def lighten(color: str, by: float) -> tuple[float, float, float]:
    """Return a color mixed with the fraction ``by`` of white."""
    red, green, blue = (part * (1 - by) + by for part in to_rgb(color))
    return red, green, blue
