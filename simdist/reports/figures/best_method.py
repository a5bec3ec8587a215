"""The map of the best method over bandwidth and target loss."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from simdist.reports.compare.best_method import TargetMap, find_one_site_region
from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.ranking import Ranking
from simdist.reports.figures.print_width import estimate_text_share
from simdist.reports.figures.style import (
    GRAY,
    ONE_SITE_LINE,
    REFERENCE_LINE,
    TEXT_BOX,
    add_legend_above,
    assign_styles,
    loss_label,
    new_figure,
    set_bandwidth_axis,
    with_style,
)
from simdist.storage.schemas import Column

#: distinguish regions in grayscale
HATCHES = ("//", "\\\\", "..", "xx", "--", "oo", "||", "++", "**", "OO")
#: lightening and hatch color of regions where the lead is not significant
PALE, FAINT = 0.85, "#bbbbbb"
ONE_SITE_SHADE = "#e8e8e8"
UNTESTED_NOTE = "Leads are not tested for significance, which needs two seeds in common."


def describe_shades(ranking: Ranking) -> str:
    """Return the caption's sentence on significance, which mentions only the shades that the map has."""
    test = "(95%, paired by seed, pointwise)"
    if not ranking.tested:
        return UNTESTED_NOTE
    if _has_both_shades(ranking):
        return f"Saturated colors mark a significant lead over every other method {test}, and pale colors any other."
    return f"{'Every' if ranking.significant.any() else 'No'} lead is significant {test}."


def _has_both_shades(ranking: Ranking) -> bool:
    return bool(0 < ranking.significant.sum() < (ranking.leader >= 0).sum())


@with_style
def plot_best_by_target(comparison: Comparison, found: TargetMap) -> Figure:
    """Draw the fastest method by target loss and bandwidth, pale where its lead is not significant."""
    figure, [axes] = new_figure(4.4)
    ranking = found.ranking
    set_bandwidth_axis(axes, [found.rates[0], found.rates[-1]])
    axes.set_xlim(found.rates[0], found.rates[-1])
    styles = assign_styles(comparison)
    entries = []
    grid = found.rates, found.targets
    alone = find_one_site_region(comparison, found)
    if alone.any():
        fill_region(axes, grid, alone, ONE_SITE_SHADE, "", FAINT)
        label_region(axes, grid, alone, "one site alone")
        entries.append((Patch(facecolor=ONE_SITE_SHADE, edgecolor=ONE_SITE_LINE["color"]), "one site alone"))
    if alone.any() and not alone.all():
        line: Any = {"colors": ONE_SITE_LINE["color"], "linewidths": ONE_SITE_LINE["linewidth"], "levels": [0.5]}
        axes.contour(found.rates, found.targets, alone.astype(float), **line).set_gid("one site")
    for at, name in enumerate(ranking.names):
        ahead = (ranking.leader == at) & ~alone
        if not ahead.any():
            continue
        won, color, hatch = ahead & ranking.significant, styles[name].color, HATCHES[at % len(HATCHES)]
        fill_region(axes, grid, ahead, lighten(color, PALE), hatch, FAINT)
        fill_region(axes, grid, won, lighten(color, 0.5), hatch, GRAY)
        label_region(axes, grid, ahead, name)
        shade, edge = (lighten(color, 0.5), GRAY) if won.any() else (lighten(color, PALE), FAINT)
        entries.append((Patch(facecolor=shade, hatch=hatch, edgecolor=edge), name))
    axes.axhline(comparison.target.loss, gid="target", **REFERENCE_LINE)
    label_style: Any = {"xytext": (4, 0), "textcoords": "offset points", "va": "bottom", "fontsize": 9, "color": GRAY}
    place = (1, comparison.target.loss)
    axes.annotate(f"target\n{comparison.target.text}", place, xycoords=axes.get_yaxis_transform(), **label_style)
    axes.grid(False)
    axes.set_ylim(found.targets[0], found.targets[-1])
    axes.set_ylabel(f"Target {loss_label(comparison.runs, comparison.target.kind).lower()}")
    if _has_both_shades(ranking):
        entries.append((Patch(facecolor="white", hatch=HATCHES[0], edgecolor=FAINT), "pale: lead not significant"))
    add_legend_above(figure, entries, handlelength=2.2, handleheight=1.1)
    return figure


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
