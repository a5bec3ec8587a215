"""Plot the errors of simdist and the baseline predictors on published runs."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from analysis.fidelity.published_runs.pricing import GUESSES, Priced
from analysis.fidelity.published_runs.ranges import HEAVY
from simdist._src.reports.figures.style import LINE_STYLES, add_line_legend, new_figure, with_style

STYLES = dict(zip((GUESSES[0], GUESSES[2], GUESSES[1]), LINE_STYLES, strict=False))


@with_style
def errors(judges: Sequence[Priced]) -> Figure:
    """Plot signed error against published step time, separately for runs with little and much communication."""
    figure, panels = new_figure(3.6, panels=2)
    titles = f"Communication up to {HEAVY:.0%}", f"Communication over {HEAVY:.0%}"
    for axes, title, heavy in zip(panels, titles, (False, True), strict=True):
        chosen = [one for one in judges if one.step.is_heavy == heavy]
        for guess, style in STYLES.items():
            points = [one.seconds for one in chosen], [100 * one.error(guess) for one in chosen]
            axes.plot(*points, **{**style.keywords(), "linestyle": "none", "markersize": 4, "alpha": 0.8})
        axes.axhline(0, color="black", linewidth=1)
        axes.set_title(f"{title}: {len(chosen)} runs", fontsize=10)
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(LogLocator(base=10))
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.set_xlabel("Published step time (s)")
    panels[0].set_ylabel("Error of the prediction (%)")
    add_line_legend(figure, STYLES)
    return figure
