"""Effects of bandwidth: time to the target loss, compute utilization and the step time breakdown."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import FuncFormatter

from simdist.results.compare.best_method import BandwidthSpan, build_target_map, find_bandwidth_spans
from simdist.results.compare.comparison import Comparison
from simdist.results.compare.confidence_intervals import Interval, mean_over_seeds
from simdist.results.compare.labels import quote_label, rate_label
from simdist.results.compare.ranking import find_crossovers
from simdist.results.compare.timings import log_seconds_to_targets
from simdist.results.figures.print_width import (
    estimate_text_share,
    get_text_capacity,
)
from simdist.results.figures.style import (
    ONE_SITE_LINE,
    REFERENCE_LINE,
    LineStyle,
    add_line_legend,
    assign_styles,
    choose_run_time_unit,
    draw_stacked_bars,
    label_bars,
    new_figure,
    plain_number,
    set_bandwidth_axis,
    set_log_ticks,
    time_scale,
    with_style,
)
from simdist.results.io.run_reader import Run, get_bandwidth
from simdist.results.io.schemas import Column
from simdist.results.io.stored_mesh import has_pipeline

#: width of a marker and minimum spacing of vertical labels, as fractions of the axes' width
MARKER_WIDTH, LABEL_SPACING = 0.022, 0.04


@with_style
def plot_time_vs_bandwidth(comparison: Comparison) -> Figure:
    """Draw the simulated time to the target loss against bandwidth (log-log), and mark the fastest methods."""
    times = log_times_by_bandwidth(comparison)
    scale, unit = choose_run_time_unit(math.exp(min(logs.mean.min() for _, logs in times.values())))
    times = {label: (rates, replace(logs, mean=logs.mean - math.log(scale))) for label, (rates, logs) in times.items()}
    styles = {label: style for label, style in assign_styles(comparison).items() if label in times}
    figure, [axes] = new_figure(4.3)
    for at, (label, (rates, logs)) in enumerate(times.items()):
        axes.plot(rates, np.exp(logs.mean), label=label, **styles[label].keywords())
        if logs.count > 1:  # use offset error bars, because bands would overlap
            offset = (max(rates) / min(rates)) ** (0.006 * (at - (len(times) - 1) / 2))
            bar: Any = {"color": styles[label].color, "linewidth": 1.1, "alpha": 0.8, "zorder": 1.5}
            axes.vlines(rates * offset, np.exp(logs.low), np.exp(logs.high), **bar)
    set_bandwidth_axis(axes, [rate for rates, _ in times.values() for rate in rates])
    means = np.concatenate([logs.mean for _, logs in times.values()])
    missed = [
        one.label for one in comparison.shown if one.label not in times and not one.lacks_loss(comparison.target.kind)
    ]
    references = [(Line2D([], [], linestyle="none"), f"{label}: not reached") for label in missed]
    if (alone := comparison.one_site) is not None:
        references.append((axes.axhline(alone.seconds / scale, gid="one site", **ONE_SITE_LINE), alone.label))
        means = np.append(means, math.log(alone.seconds / scale))
    ends = np.concatenate([end for _, logs in times.values() for end in (logs.low, logs.high)])
    # very long error bars may be clipped
    every = np.exp([*means, *np.clip(ends[np.isfinite(ends)], means.min() - 0.7, means.max() + 0.7)])
    margin = (every.max() / every.min()) ** 0.06 if every.max() > every.min() else 1.2
    low, high = float(every.min() / margin), float(every.max() * margin)
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    set_log_ticks(axes.yaxis, low, high, plain_number)
    axes.set_ylabel(f"Simulated {unit} to {comparison.target.goal}\n(log scale)")
    if (found := build_target_map(comparison, np.array([comparison.target.loss]))) is not None:
        if comparison.seeds > 1:  # significance needs several seeds
            spans = find_bandwidth_spans(found.rates, found.ranking, 0)
            if alone is not None and (start := alone.pays_from or spans[-1].high) > spans[0].low * (1 + 1e-9):
                rest = [replace(span, low=max(span.low, start)) for span in spans if span.high > start]
                spans = [BandwidthSpan(spans[0].low, start, ("One site",)), *rest]
            _label_fastest(axes, spans, assign_styles(comparison))
        _mark_crossovers(axes, times)
    add_line_legend(figure, styles, references)
    return figure


def log_times_by_bandwidth(comparison: Comparison) -> dict[str, tuple[Column, Interval[Column]]]:
    """Return (bandwidths, log seconds to the target) for each method that reaches the target with every seed."""
    times = {}
    for method in comparison.shown:
        tables = [comparison.timings.steps.get(run, {}) for run in method.runs]
        rates = sorted(set.intersection(*map(set, tables)))
        if not (rates and comparison.target.exists):
            continue
        under = [{run: table[rate] for run, table in zip(method.runs, tables, strict=True)} for rate in rates]
        target = np.array([comparison.target.loss])
        [by_seed] = log_seconds_to_targets([method], target, under, comparison.target.curve).values()
        logs = mean_over_seeds([one[0] for one in by_seed.values()])
        if np.isfinite(logs.mean).all():
            times[method.label] = np.array(rates), logs
    return times


def _label_fastest(axes: Axes, found: Sequence[BandwidthSpan], styles: Mapping[str, LineStyle]) -> None:
    """Label each bandwidth range with its fastest methods, using their plot markers where the names do not fit."""
    left, right = axes.get_xlim()
    marker_width = MARKER_WIDTH / get_text_capacity()
    for span in found:
        shade = "#d0d0d0" if span.method else "#e6e6e6" if span.candidates else "#f6f6f6"
        place = {"ymin": 1.015, "ymax": 1.085}
        strip = axes.axvspan(span.low, span.high, **place, facecolor=shade, edgecolor="white", gid="winner")
        strip.set_clip_on(False)
        width = _axis_fraction(span.high, left, right) - _axis_fraction(span.low, left, right)
        texts = (
            (f"{span.method} is fastest", span.method)
            if span.method
            else (" or ".join(map(quote_label, span.candidates)) or "no clear winner",)
        )
        text = next((text for text in texts if estimate_text_share(text) <= width), "")
        middle = math.sqrt(span.low * span.high)
        look: Any = {"ha": "center", "va": "center", "fontsize": 9, "style": "normal" if span.method else "italic"}
        axes.text(middle, 1.047, text, transform=axes.get_xaxis_transform(), **look)
        if text or len(span.candidates) * marker_width > width:
            continue
        for at, label in enumerate(label for label in span.candidates if label in styles):
            rate = middle * (right / left) ** (marker_width * (at - (len(span.candidates) - 1) / 2))
            mark: Any = {**styles[label].keywords(), "linestyle": "none", "clip_on": False, "gid": "first"}
            axes.plot([rate], [1.047], transform=axes.get_xaxis_transform(), **mark)


def _mark_crossovers(axes: Axes, times: Mapping[str, tuple[Column, Interval[Column]]]) -> None:
    """Mark where the fastest method changes; nearby crossovers share a label."""
    left, right = axes.get_xlim()
    means = {
        label: dict(zip(rates.tolist(), np.exp(logs.mean).tolist(), strict=True))
        for label, (rates, logs) in times.items()
    }
    spacing = LABEL_SPACING / get_text_capacity()
    close: list[list[float]] = []
    for rate, _, _ in find_crossovers(means):
        axes.axvline(rate, zorder=0, gid="crossover", **REFERENCE_LINE)
        if close and _axis_fraction(rate, left, right) - _axis_fraction(close[-1][-1], left, right) < spacing:
            close[-1].append(rate)
        else:
            close.append([rate])
    for rates in close:
        middle = math.sqrt(rates[0] * rates[-1])
        # lines fall from upper left to lower right, so the free corner is below on the left and above on the right
        above = _axis_fraction(middle, left, right) > 0.4
        axes.annotate(
            " to ".join(dict.fromkeys(rate_label(float(f"{rate:.2g}")) for rate in (rates[0], rates[-1]))),
            (middle, 0.975 if above else 0.025),
            xycoords=axes.get_xaxis_transform(),
            rotation=90,
            fontsize=8.5,
            color="#333333",
            ha="center",
            va="top" if above else "bottom",
            bbox={"facecolor": "white", "alpha": 0.85, "edgecolor": "none", "pad": 1.0},
        )


def _axis_fraction(rate: float, left: float, right: float) -> float:
    return math.log(rate / left) / math.log(right / left)


@with_style
def plot_utilization_vs_bandwidth(comparison: Comparison, curves: Mapping[str, Mapping[float, float]]) -> Figure:
    """Draw compute utilization, the share of time in forward and backward passes, against bandwidth.

    Args:
        curves: method label -> bandwidth in bit/s (ascending) -> utilization.
    """
    styles = assign_styles(comparison)
    figure, [axes] = new_figure(3.7)
    shown = {label: _trim_flat_ends(curve) for label, curve in curves.items()}
    for label, curve in shown.items():
        marks: Any = _marker_indices(list(curve), 10)
        look: Any = {"label": label, "clip_on": False, "markevery": marks, **styles[label].keywords()}
        axes.plot(list(curve), list(curve.values()), **look)
    set_bandwidth_axis(axes, [rate for curve in shown.values() for rate in curve])
    axes.set_ylim(0, 1)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.0%}"))
    axes.set_ylabel("Share of time in forward and backward")
    add_line_legend(figure, {label: styles[label] for label in shown})
    return figure


def _marker_indices(rates: Sequence[float], count: int) -> list[int]:
    """Return the indices of up to ``count`` rates that are about evenly spaced on a log axis."""
    logs = np.log(rates)
    return sorted({int(np.abs(logs - at).argmin()) for at in np.linspace(logs[0], logs[-1], count)})


def _trim_flat_ends(curve: Mapping[float, float]) -> dict[float, float]:
    """Trim the flat ends of a curve, keeping one point of each."""
    rates, shares = list(curve), list(curve.values())
    span = max(shares) - min(shares)
    moved = [at for at in range(1, len(rates)) if abs(shares[at] - shares[at - 1]) > 0.005 * span]
    if len(rates) <= 12 or not moved:
        return dict(curve)
    return {rate: curve[rate] for rate in rates[moved[0] - 1 : moved[-1] + 1]}


@with_style
def plot_time_split(comparison: Comparison) -> Figure:
    """Draw each method's mean step time as a bar: compute only, overlapped communication, exposed communication.

    Each method is shown on the network it was trained with.
    """
    figure, [axes] = new_figure(1.5 + 0.42 * len(comparison.shown))
    busy, exposed, hidden = (
        np.nan_to_num(
            np.array([np.mean([run.mean_seconds(name) for run in method.runs]) for method in comparison.shown])
        )
        for name in ("compute_seconds", "exposed_comm_seconds", "hidden_comm_seconds")
    )
    scale, unit = time_scale(float((busy + exposed).max()))
    bubbles = " and bubbles" if has_pipeline(comparison.shown_runs) else ""
    parts = {
        "compute": busy - hidden,
        "overlapped": hidden,
        f"exposed communication{bubbles}": exposed,
    }
    draw_stacked_bars(axes, {title: values / scale for title, values in parts.items()}, lambda end: f"{end:.3g} {unit}")
    networks = {label: _describe_bandwidth(run) for label, run in comparison.first_runs.items()}
    first, *others = dict.fromkeys(networks.values())
    label_bars(
        axes, [f"{label}, {rate}" if others and rate not in label else label for label, rate in networks.items()]
    )
    axes.set_xlabel(f"Simulated time per step ({unit})" + ("" if others else f" at {first}"))
    figure.legend(loc="outside upper center", ncols=3, handlelength=2.2, handleheight=1.1)
    return figure


def _describe_bandwidth(run: Run) -> str:
    rate = get_bandwidth(run.conditions)
    return "per-link bandwidths" if rate is None else rate_label(rate)
