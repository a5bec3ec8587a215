"""Effects of bandwidth: time to the target loss, compute utilization and the step time breakdown."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import FuncFormatter

from simdist._src.reports.compare.break_evens import choose_reference_method, find_break_evens
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import Interval, mean_over_seeds
from simdist._src.reports.compare.interpolation import TimeCurve, interpolate_seconds
from simdist._src.reports.compare.missed_targets import find_near_misses
from simdist._src.reports.compare.timings import log_seconds_to_targets
from simdist._src.reports.figures.fastest_ranges import mark_break_evens, shade_ranges
from simdist._src.reports.figures.style import (
    ONE_SITE_LINE,
    add_legend_above,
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
    wrap_label,
)
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.stored_mesh import has_pipeline

#: points of an interpolated line
LINE_POINTS = 120
NEAR_MISS_OPACITY = 0.45


@with_style
def plot_time_vs_bandwidth(comparison: Comparison) -> Figure:
    """Draw the simulated time to the target loss against bandwidth (log-log), and shade where what is fastest."""
    times = log_times_by_bandwidth(comparison)
    scale, unit = choose_run_time_unit(math.exp(min(logs.mean.min() for _, logs in times.values())))
    scaled = {label: (rates, replace(logs, mean=logs.mean - math.log(scale))) for label, (rates, logs) in times.items()}
    figure, [axes] = new_figure(4.5)
    references = _draw_methods(axes, comparison, scaled, lambda curve, rates: interpolate_seconds(curve, rates) / scale)
    if (alone := comparison.one_site) is not None:
        references.append((axes.axhline(alone.seconds / scale, gid="one site", **ONE_SITE_LINE), alone.label))
    low, high = _find_limits(axes, scaled)
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    set_log_ticks(axes.yaxis, low, high, plain_number)
    axes.set_ylabel(f"Simulated {unit} to {comparison.target.goal}\n(log scale)")
    styles = assign_styles(comparison)
    shade_ranges(axes, comparison.ranges, styles)
    if comparison.ranges:
        # A crossover that limits a range is marked already.
        limits = {(span.end.below, span.end.above) for span in comparison.ranges if span.end}
        found = find_break_evens(comparison.race, choose_reference_method(comparison))
        others = [] if {(crossover.below, crossover.above) for crossover in found} <= limits else found
        mark_break_evens(axes, others, comparison.race.curves, scale, styles, comparison.uncertainty.name)
    entries = [*((Line2D([], [], **styles[label].keywords()), label) for label in times), *references]
    add_bound_legend(figure, entries, comparison.upper_bounds, "at most")
    return figure


@with_style
def plot_speedup_vs_bandwidth(comparison: Comparison, baseline: str) -> Figure:
    """Draw the time of ``baseline`` to the target divided by each method's, with the intervals that decide."""

    def compute_speedup(curve: TimeCurve, rates: Column) -> Column:
        return interpolate_seconds(comparison.time_curves[baseline], rates) / interpolate_seconds(curve, rates)

    rates = np.array(comparison.timings.common)
    means = comparison.mean_log_times
    gains = {}
    for label in comparison.reaching:
        half_width = np.full(len(rates), comparison.uncertainty.between(baseline, label))
        gains[label] = rates, Interval(means[baseline] - means[label], half_width, comparison.seeds)
    figure, [axes] = new_figure(4.5)
    references = _draw_methods(axes, comparison, gains, compute_speedup)
    low, high = _find_limits(axes, gains)  # without one site, whose speedup on slow links would flatten the others
    if (alone := comparison.one_site) is not None:
        dense = np.geomspace(rates[0], rates[-1], LINE_POINTS)
        speedups = compute_speedup({rates[0]: alone.seconds}, dense)
        references.append((axes.plot(dense, speedups, gid="one site", **ONE_SITE_LINE)[0], alone.label))
        high = max(high, 1.1 * speedups.min())
    is_wide = high > 10 * low
    if is_wide:
        axes.set_yscale("log")
        set_log_ticks(axes.yaxis, low, high, plain_number)
    axes.set_ylim(low, high)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.4g}×"))
    title = wrap_label(f"Speedup over {baseline}", 40)
    axes.set_ylabel(f"{title}\nto {comparison.target.goal}{' (log scale)' if is_wide else ''}")
    styles = assign_styles(comparison)
    shade_ranges(axes, comparison.ranges, styles)
    entries = [*((Line2D([], [], **styles[label].keywords()), label) for label in gains), *references]
    add_bound_legend(figure, entries, comparison.upper_bounds, "at least")
    return figure


def add_bound_legend(figure: Figure, entries: Sequence[tuple[Any, str]], bounds: Collection[str], words: str) -> None:
    """Add a legend of (handle, label) entries, in which the labels in ``bounds`` are pale and followed by ``words``."""
    for handle, label in entries:
        if label in bounds:
            handle.set_alpha(NEAR_MISS_OPACITY)
    add_legend_above(figure, [(handle, f"{label}: {words}" if label in bounds else label) for handle, label in entries])


def _draw_methods(
    axes: Axes,
    comparison: Comparison,
    points: Mapping[str, tuple[Column, Interval[Column]]],
    evaluate: Callable[[TimeCurve, Column], Column],
) -> list[tuple[Any, str]]:
    """Draw a line per method, and return the legend entries of those that miss the target.

    Args:
        points: method -> (simulated bandwidths, logarithms of the values there).
        evaluate: returns the values of a method's times at any bandwidths.
    """
    styles = assign_styles(comparison)
    simulated = log_times_by_bandwidth(comparison)
    for at, (label, (rates, logs)) in enumerate(points.items()):
        own_rates, own_logs = simulated[label]
        curve = {**dict(zip(own_rates, np.exp(own_logs.mean), strict=True)), **comparison.time_curves.get(label, {})}
        dense = np.geomspace(rates[0], rates[-1], LINE_POINTS)
        is_bound = label in comparison.upper_bounds
        style = partial(styles[label].keywords, alpha=NEAR_MISS_OPACITY if is_bound else None)
        axes.plot(rates, np.exp(logs.mean), label=label, zorder=2.1, **style(linestyle="none"))
        axes.plot(dense, evaluate(curve, dense), **style(marker=""))
        if (logs.half_width > 0).any() and not is_bound:  # use offset error bars, because bands would overlap
            offset = (max(rates) / min(rates)) ** (0.006 * (at - (len(points) - 1) / 2))
            bar: Any = {"color": styles[label].color, "linewidth": 1.1, "alpha": 0.8, "zorder": 1.5}
            axes.vlines(rates * offset, np.exp(logs.low), np.exp(logs.high), **bar)
    set_bandwidth_axis(axes, [rate for rates, _ in points.values() for rate in rates])
    common = comparison.timings.common
    near = find_near_misses(comparison) if common else {}
    entries = []
    for method in comparison.shown:
        if miss := near.get(method.label):
            dense = np.union1d(np.geomspace(common[0], common[-1], LINE_POINTS), common)
            look = styles[method.label].keywords(markevery=np.isin(dense, common), alpha=NEAR_MISS_OPACITY)
            [line] = axes.plot(dense, evaluate(dict(zip(common, miss.seconds, strict=True)), dense), **look)
            entries.append((line, f"{method.label}: {miss.text}"))
        elif method.label not in points and not method.lacks_loss(comparison.target.kind):
            entries.append((Line2D([], [], linestyle="none"), f"{method.label}: not reached"))
    return entries


def _find_limits(axes: Axes, points: Mapping[str, tuple[Column, Interval[Column]]]) -> tuple[float, float]:
    """Return y limits for the lines drawn so far and the intervals of ``points``, of which long ones are clipped."""
    values = np.concatenate([line.get_ydata() for line in axes.lines])
    ends = np.concatenate([end for _, logs in points.values() for end in (logs.low, logs.high)])
    every = [*values, *np.exp(np.clip(ends[np.isfinite(ends)], np.log(values.min() / 2), np.log(2 * values.max())))]
    margin = max((max(every) / min(every)) ** 0.06, 1.02)
    return float(min(every) / margin), float(max(every) * margin)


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
        logs = mean_over_seeds([logs[0] for logs in by_seed.values()])
        if np.isfinite(logs.mean).all():
            times[method.label] = np.array(rates), logs
    return times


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

    Each method is shown at its own bandwidth.
    """
    figure, [axes] = new_figure(1.5 + 0.42 * len(comparison.shown))
    names = ("compute_seconds", "exposed_comm_seconds", "hidden_comm_seconds")
    means = [
        [np.mean([run.mean_seconds(name) for run in method.runs]) for method in comparison.shown] for name in names
    ]
    busy, exposed, hidden = np.nan_to_num(means)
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
    return "per-link bandwidths" if run.bandwidth is None else rate_label(run.bandwidth)
