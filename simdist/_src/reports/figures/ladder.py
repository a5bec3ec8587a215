"""The figure of a ladder: each method's token multiplier against the rungs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.rung_multipliers import RungMultipliers, measure_rung_multipliers
from simdist._src.reports.compare.rungs import Rung, format_position, list_series
from simdist._src.reports.compare.token_multipliers import get_baseline
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import (
    LineStyle,
    add_line_legend,
    assign_styles,
    new_figure,
    set_log_ticks,
    with_style,
    wrap_label,
)
from simdist._src.runs.storage.labels import quote_label

LADDER_FIGURE = "multiplier_vs_rungs"
#: The width over which the methods of one rung are spread, in rungs.
_SPREAD = 0.25


def draw_ladder(comparison: Comparison) -> ReportFigure:
    """Return the report's figure of the token multipliers, or the reason why there is none."""
    title = "Token multiplier by rung"
    if not comparison.rungs:
        return ReportFigure(LADDER_FIGURE, title, "", None, "the runs have only one rung", applicable=False)
    multipliers = measure_rung_multipliers(comparison)
    if not any(multipliers.values()):
        return ReportFigure(LADDER_FIGURE, title, "", None, "no rung has a loss at which to count tokens")
    figure = plot_multipliers(multipliers, assign_styles(comparison), get_baseline(comparison).label)
    caption = "Lower is better. Lines join the geometric means, and dots are single seeds."
    if any(multiplier.bound for by_rung in multipliers.values() for multiplier in by_rung.values()):
        caption += " An arrow marks a bound: the multiplier lies beyond the tokens that were tried."
    return ReportFigure(LADDER_FIGURE, title, caption, figure)


@with_style
def plot_multipliers(multipliers: RungMultipliers, styles: dict[str, LineStyle], baseline: str) -> Figure:
    """Draw the multipliers with their seeds, in one panel for each setting that the rungs vary."""
    series = list_series([*multipliers])
    figure, panels = new_figure(3.6, len(series))
    for axes, (key, rungs) in zip(panels, series, strict=True):
        for index, (label, style) in enumerate(styles.items()):
            offset = _SPREAD * ((index + 0.5) / len(styles) - 0.5)
            _draw_method(axes, [multipliers[rung].get(label) for rung in rungs], offset, style)
        _label_rungs(axes, key, rungs)
    panels[0].set_yscale("log")
    low, high = panels[0].get_ylim()
    set_log_ticks(panels[0].yaxis, low, high, lambda value: f"{value:g}×")
    if high < 5 * low:  # differences of a tenth matter, and ticks at 1 and 2 would not show them
        panels[0].yaxis.set_major_locator(MaxNLocator(10, steps=[1, 2, 5, 10]))
    panels[0].set_ylabel(wrap_label(f"Tokens needed, relative to {quote_label(baseline)}", 40))
    add_line_legend(figure, styles)
    return figure


def _draw_method(axes: Axes, multipliers: Sequence[TokenMultiplier | None], offset: float, style: LineStyle) -> None:
    places = [index + offset for index in range(len(multipliers))]
    axes.plot(
        places,
        [math.nan if not multiplier or multiplier.bound else multiplier.value for multiplier in multipliers],
        **style.keywords(),
    )
    for place, measured in zip(places, multipliers, strict=True):
        if measured and measured.limit:
            direction: Any = {"lolims" if measured.bound == "lower" else "uplims": True}
            axes.errorbar(
                place, measured.limit, yerr=0.04 * measured.limit, **direction, **style.keywords(linestyle="-")
            )
        elif measured and not measured.is_baseline:
            seeds = [*measured.by_seed.values()]
            axes.plot([place] * len(seeds), seeds, ".", markersize=4, color=style.color, alpha=0.6)


def _label_rungs(axes: Axes, key: str, rungs: Sequence[Rung]) -> None:
    """Name each rung by its value of ``key``, and the panel by the settings that its rungs share."""
    ticks = [format_position({key: rung.position[key]}) if key else rung.label for rung in rungs]
    axes.set_xticks(range(len(rungs)), [wrap_label(text, 12) for text in ticks])
    axes.set_xlim(-0.4, len(rungs) - 0.6)
    axes.grid(False, axis="x")
    if key:
        axes.set_xlabel(format_position({other: value for other, value in rungs[0].position.items() if other != key}))
