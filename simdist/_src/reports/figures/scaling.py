"""The figures with workers on an axis: time to the target, bytes per worker, and the fastest method by bandwidth."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.scaling import ScalingSeries, list_scaling_series
from simdist._src.reports.figures.bandwidth_figures import RETIME_HINT
from simdist._src.reports.figures.best_method import HATCHES, lighten
from simdist._src.reports.figures.print_width import estimate_text_share, get_text_capacity
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import (
    GRAY,
    TEXT_BOX,
    LineStyle,
    add_legend_above,
    add_line_legend,
    assign_styles,
    band_opacity,
    choose_run_time_unit,
    line_styles,
    new_grid,
    plain_number,
    set_log_ticks,
    size_label,
    with_style,
    wrap_label,
)
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.schemas import Column

_ONE_SIZE = "the methods were not compared at several worker counts"
_WORKERS_LABEL = "Workers (log scale)"
_LINK_TITLES = {"total": "All links", "slow-link": "Slow links"}
#: The share of a size's column that its methods fill, and the bar of one site alone beside them.
_COLUMN_WIDTH = 0.68
_ONE_SITE_BAR: Any = {"color": "#333333", "linewidth": 3.5, "solid_capstyle": "butt"}
#: The labels of the x-axis that fit across a figure.
_MAX_TICKS = 11


def draw_time_vs_workers(comparison: Comparison) -> ReportFigure:
    """Return the figure of each method's time against the number of workers, or why there is none."""
    name = "time_vs_workers"
    title = "Simulated time by number of workers"
    if not comparison.by_workers:
        return ReportFigure(name, title, "", None, _ONE_SIZE, applicable=False)
    timed = [series for series in list_scaling_series(comparison) if any(series.winners.values())]
    if not timed:
        return ReportFigure(name, title, "", None, "no method reaches the target in a simulated time")
    caption = (
        "Lower is faster, and each panel has its own time axis. A method has no marker where it misses the target, "
        "and an arrow where its time is an upper bound."
    )
    if comparison.seeds > 1:
        caption += " Lines are geometric means over seeds, with 95% confidence intervals."
    return ReportFigure(name, title, caption, _plot_times(timed, _assign_styles(comparison)), names_winner=True)


def draw_bytes_vs_workers(comparison: Comparison) -> ReportFigure:
    """Return the figure of each method's bytes per worker against the number of workers, or why there is none."""
    name = "bytes_vs_workers"
    title = "Bytes per worker by number of workers"
    if not comparison.by_workers:
        return ReportFigure(name, title, "", None, _ONE_SIZE, applicable=False)
    caption = "Mean over steps and workers. Slow links are those whose rate is network.bandwidth."
    return ReportFigure(name, title, caption, _plot_bytes(list_scaling_series(comparison), _assign_styles(comparison)))


def draw_best_by_workers(comparison: Comparison) -> ReportFigure:
    """Return the figure of the bandwidths at which the winner changes on each size, or why there is none."""
    name = "best_by_workers"
    title = "Fastest method by number of workers and bandwidth"
    races = [series for series in list_scaling_series(comparison) if len(series.lines) > 1 or series.one_site]
    if not races:
        reason = "there is only one method" if comparison.by_workers else _ONE_SIZE
        return ReportFigure(name, title, "", None, reason, applicable=False)
    races = [race for race in races if any(part.low < part.high for ranges in race.winners.values() for part in ranges)]
    if not races:
        return ReportFigure(name, title, "", None, f"no method reaches the target at several bandwidths; {RETIME_HINT}")
    caption = "The winner changes where a column changes its color. White parts are ties."
    return ReportFigure(name, title, caption, _plot_winners(races, _assign_styles(comparison)), names_winner=True)


#: The figures by name, in the order of a report.
SCALING_FIGURES: dict[str, Callable[[Comparison], ReportFigure]] = {
    "time_vs_workers": draw_time_vs_workers,
    "best_by_workers": draw_best_by_workers,
    "bytes_vs_workers": draw_bytes_vs_workers,
}


def _assign_styles(comparison: Comparison) -> dict[str, LineStyle]:
    """Return the styles that the lines' methods have in the report's other figures, if they have the same labels."""
    labels = [*dict.fromkeys(label for series in list_scaling_series(comparison) for label in series.lines)]
    own = assign_styles(comparison)
    return {label: own[label] for label in labels} if own.keys() >= {*labels} else line_styles(labels)


def _lay_out(all_series: Sequence[ScalingSeries], panels: Sequence[int]) -> tuple[Figure, list[list[Axes]]]:
    """Return a figure with a row for each series, of as many axes as ``panels`` gives."""
    figure, rows = new_grid(0.9 + 2.9 * len(all_series), len(all_series), max(panels))
    for row, count in zip(rows, panels, strict=True):
        while len(row) > count:
            row.pop().remove()
    return figure, rows


def _label_panel(axes: Axes, series: ScalingSeries, title: str, panels: int) -> None:
    """Give a panel its title, and a logarithmic axis with a tick at each number of workers that has room."""
    counts = [*series.sizes]
    gap = (counts[-1] / counts[0]) ** (panels / _MAX_TICKS)
    ticks = counts[:1]
    for count in counts[1:]:
        if count >= gap * ticks[-1]:
            ticks.append(count)
    axes.set_xscale("log")
    axes.xaxis.set_major_locator(FixedLocator(ticks))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.0f}"))
    axes.xaxis.set_minor_locator(NullLocator())
    margin = (counts[-1] / counts[0]) ** 0.08
    axes.set_xlim(counts[0] / margin, counts[-1] * margin)
    axes.set_title(wrap_label(", ".join(filter(None, [title, series.title])), 66 // panels), fontsize=10)


@with_style
def _plot_times(all_series: Sequence[ScalingSeries], styles: Mapping[str, LineStyle]) -> Figure:
    networks = [*map(_select_networks, all_series)]
    figure, rows = _lay_out(all_series, [*map(len, networks)])
    for series, shown, row in zip(all_series, networks, rows, strict=True):
        times = [{label: _measure_seconds(series, label, rate) for label in series.lines} for _, rate in shown]
        scale, unit = choose_run_time_unit(
            np.nanmin([mean for by_method in times[-1].values() for mean in by_method[0]])
        )
        for axes, (name, rate), rate_times in zip(row, shown, times, strict=True):
            for label, (means, _, _) in rate_times.items():
                axes.plot([*series.lines[label]], means / scale, label=label, **styles[label].keywords())
                for workers, mean in zip(series.lines[label], means / scale, strict=True):
                    if label in series.sizes[workers].upper_bounds:
                        arrow = {"arrowstyle": "<-", "color": styles[label].color}
                        axes.annotate("", (workers, mean), (0, -18), textcoords="offset points", arrowprops=arrow)
            axes.set_yscale("log")
            axes.set_ylim(axes.get_ylim())  # the wide intervals of two seeds would flatten the lines
            for label, (_, lows, highs) in rate_times.items():
                band: Any = {"color": styles[label].color, "alpha": band_opacity(len(rate_times)), "linewidth": 0}
                axes.fill_between([*series.lines[label]], lows / scale, highs / scale, **band)
            set_log_ticks(axes.yaxis, *axes.get_ylim(), plain_number, most=7)
            _label_panel(axes, series, name if rate else "", len(row))
        row[0].set_ylabel(f"{series.quantity[0].upper()}{series.quantity[1:]}\n(simulated {unit}, log scale)")
    figure.supxlabel(_WORKERS_LABEL, fontsize=10)
    add_line_legend(figure, styles)
    return figure


def _select_networks(series: ScalingSeries) -> list[tuple[str, float | None]]:
    """Return the series' networks, without the middle one if the figure is too narrow for three panels."""
    networks = [*series.networks.items()]
    return networks[::2] if len(networks) == 3 and get_text_capacity() < 0.8 else networks


def _measure_seconds(series: ScalingSeries, label: str, rate: float | None) -> Column:
    """Return a method's mean seconds and their lower and upper bounds, NaN where there are none: [3, sizes]."""
    intervals = [mean_interval(series.measure_log_seconds(label, workers, rate)) for workers in series.lines[label]]
    logs = np.array([(interval.mean, interval.low, interval.high) for interval in intervals]).T
    logs[1:, [label in series.sizes[workers].upper_bounds for workers in series.lines[label]]] = np.nan
    return np.where(np.isfinite(logs), np.exp(logs), np.nan)


@with_style
def _plot_bytes(all_series: Sequence[ScalingSeries], styles: Mapping[str, LineStyle]) -> Figure:
    kinds = [
        ["total"] if series.traffic.get("slow-link") == series.traffic["total"] else [*series.traffic]
        for series in all_series
    ]
    figure, rows = _lay_out(all_series, [*map(len, kinds)])
    for series, own_kinds, row in zip(all_series, kinds, rows, strict=True):
        for axes, kind in zip(row, own_kinds, strict=True):
            for label, sent in series.traffic[kind].items():
                axes.plot([*sent], [*sent.values()], label=label, clip_on=False, **styles[label].keywords())
            sizes = [size for sent in series.traffic[kind].values() for size in sent.values()]
            if max(sizes) > 30 * min(sizes) > 0:
                axes.set_yscale("log")
                set_log_ticks(axes.yaxis, *axes.get_ylim(), size_label)
            else:
                axes.set_ylim(0, 1.05 * max(sizes) or 1)
                axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: size_label(value)))
            axes.set_ylabel("Sent per worker and step" + " (log scale)" * (axes.get_yscale() == "log"))
            _label_panel(axes, series, _LINK_TITLES[kind], len(row))
    figure.supxlabel(_WORKERS_LABEL, fontsize=10)
    add_line_legend(figure, styles)
    return figure


@with_style
def _plot_winners(all_series: Sequence[ScalingSeries], styles: Mapping[str, LineStyle]) -> Figure:
    figure, rows = _lay_out(all_series, [1] * len(all_series))
    entries: dict[str, Any] = {}
    for series, [axes] in zip(all_series, rows, strict=True):
        rates = [rate for size in series.sizes.values() for rate in size.timings.common]
        axes.set_yscale("log")
        axes.set_ylim(min(rates), max(rates))
        set_log_ticks(axes.yaxis, min(rates), max(rates), rate_label, most=7)
        for column, (workers, winners) in enumerate(series.winners.items()):
            for fastest in winners:
                look: Any = {"facecolor": "white", "edgecolor": GRAY}
                if not fastest.is_tie:
                    [label] = fastest.labels
                    hatch = HATCHES[[*styles].index(label) % len(HATCHES)]
                    look |= {"facecolor": lighten(styles[label].color, 0.5), "hatch": hatch}
                entries.setdefault("tie" if fastest.is_tie else fastest.labels[0], Patch(**look))
                axes.bar(column, fastest.high - fastest.low, _COLUMN_WIDTH, fastest.low, linewidth=0.7, **look)
            if alone := series.one_site.get(workers):
                axes.plot([column + 0.6 * _COLUMN_WIDTH] * 2, [alone.low, alone.high], **_ONE_SITE_BAR)
        _label_crossovers(axes, series)
        axes.set_xticks(range(len(series.sizes)), [f"{workers:,}" for workers in series.sizes])
        axes.set_xlim(-0.5, len(series.sizes) - 0.5)
        axes.grid(False, axis="x")
        axes.set(xlabel="Workers", ylabel="Bandwidth per link (log scale)")
        title = ", ".join(filter(None, [f"Shortest {series.quantity}", series.title]))
        axes.set_title(wrap_label(title, 66), fontsize=10)
    if any(series.one_site for series in all_series):
        entries["one site alone is faster"] = Line2D([], [], **_ONE_SITE_BAR)
    add_legend_above(figure, [(handle, name) for name, handle in entries.items()], handlelength=2.2, handleheight=1.1)
    return figure


def _label_crossovers(axes: Axes, series: ScalingSeries) -> None:
    """Write each crossover on its column, if it fits there and clears the one below."""
    low, high = axes.get_ylim()
    gap = (high / low) ** 0.11
    for column, winners in enumerate(series.winners.values()):
        previous = 0.0
        for _, above in pairwise(winners):
            text = above.start.text.replace(" (", "\n(") if above.start else ""
            if (
                text
                and estimate_text_share(text.partition("\n")[0]) * len(series.sizes) < 0.9
                and above.low > gap * previous
            ):
                axes.text(column, above.low, text, ha="center", va="center", fontsize=8, bbox=TEXT_BOX)
                previous = above.low
