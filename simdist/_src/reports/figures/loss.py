"""Loss curves against steps, bytes sent and simulated time, as means over seeds with confidence bands."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from operator import itemgetter
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from simdist._src.reports.compare.budgets import find_best_losses
from simdist._src.reports.compare.comparison import MAX_SHOWN_METHODS, Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.confidence_intervals import Interval, mean_over_seeds
from simdist._src.reports.compare.loss_metrics import (
    CurveKind,
    LossKind,
    Metric,
    describe_smoothing,
    final_loss,
    has_loss,
    loss_curve,
)
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.traffic import accumulate_slow_link_bytes
from simdist._src.reports.figures.bytes import slow_link_shares
from simdist._src.reports.figures.style import (
    GRAY,
    ONE_SITE_LINE,
    REFERENCE_LINE,
    add_line_legend,
    assign_styles,
    band_opacity,
    choose_run_time_unit,
    loss_label,
    marker_spacing,
    new_figure,
    plain_number,
    set_linear_ticks,
    set_log_ticks,
    size_label,
    with_style,
)
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column

#: extracts a curve's x values from the step columns
XValuesFn = Callable[[StepColumns], Column]
_DRAWN_POINTS = 2000
#: points per curve of token budgets; linear interpolation in time is not straight on the logarithmic axis
_BUDGET_POINTS = 100


@with_style
def plot_loss_vs_steps(comparison: Comparison) -> Figure:
    """Draw each method's mean loss against steps as a bold line, with each run's training loss as a faint line."""
    kind = comparison.target.kind
    figure, [axes] = new_figure(3.9)
    styles = assign_styles(comparison)
    thin_ones = select_thin_lines(comparison)
    for method in comparison.shown:
        for run in (run for run in method.averaged_runs if run in thin_ones):
            rows, smoothed = (values[_sample_points(len(values))] for values in loss_curve(run.steps, "training"))
            # smooth the faint line too, or its noise would obscure the validation curve
            faint = smoothed if kind == "validation" else run.steps["train_loss"][rows]
            steps = run.steps["step"][rows]
            axes.plot(steps, faint, color=styles[method.label].color, linewidth=0.7, alpha=0.3, zorder=1)
    own = {run: run.steps for run in comparison.shown_runs}
    _draw_curves(axes, comparison, own, lambda steps: steps["step"])
    axes.set_ylim(*loss_limits([*own.values()], kind))
    axes.set_xlim(left=0)
    axes.set_xlabel("Optimizer steps")
    axes.set_ylabel(loss_label(comparison.runs, kind))
    thin = Line2D([], [], color=GRAY, linewidth=0.8, alpha=0.7)
    averages = describe_smoothing(comparison.shown_runs)
    meaning = f"thin: training loss, {averages}" if kind == "validation" else f"thin: each step, bold: {averages}"
    add_line_legend(figure, _select_styles(comparison), [(thin, meaning)] if thin_ones else [])
    return figure


def select_thin_lines(comparison: Comparison) -> list[Run]:
    """Return the runs whose training loss is drawn. With many runs, these lines would obscure the bold ones."""
    runs = comparison.shown_runs
    return [run for run in runs if has_loss(run, "training")] if len(runs) <= MAX_SHOWN_METHODS else []


def _sample_points(count: int) -> Any:
    """Return the indices of as many of a curve's points as a figure can show, evenly spaced."""
    return np.linspace(0, count - 1, min(count, _DRAWN_POINTS)).round().astype(int)


@with_style
def plot_loss_vs_bytes(comparison: Comparison) -> Figure:
    """Draw loss against cumulative bytes on the links limited by ``network.bandwidth``, or total bytes if unknown."""
    kind = comparison.target.kind
    shares = slow_link_shares(comparison.shown_runs)
    slow = {run: accumulate_slow_link_bytes(run) for run in shares}
    own = {run: {**run.steps, "sent": slow.get(run, run.steps["sent_bytes_total"])} for run in comparison.shown_runs}
    figure, [axes] = new_figure(3.9)
    _draw_curves(axes, comparison, own, itemgetter("sent"))
    limits = loss_limits([*own.values()], kind)
    axes.set_ylim(*limits)
    low, high = _x_limits([*own.values()], kind, itemgetter("sent"), limits[1])
    axes.set_xscale("log")
    axes.set_xlim(low, high)
    set_log_ticks(axes.xaxis, low, high, size_label)
    axes.set_xlabel(f"{'Slow-link' if shares else 'Total'} bytes sent, all workers (log scale)")
    axes.set_ylabel(loss_label(comparison.runs, kind))
    add_line_legend(figure, _select_styles(comparison))
    return figure


@with_style
def plot_loss_vs_time(comparison: Comparison) -> Figure:
    """Draw each method's loss against simulated time, with panels for the lowest, middle and highest bandwidth.

    If the runs share no bandwidth, a single panel shows each run on its own network. The time axes are logarithmic if
    the slowest run takes more than four times as long as the fastest.
    """
    kind = comparison.target.kind
    panels = comparison.data.panel_networks
    figure, all_axes = new_figure(3.5 if len(panels) > 1 else 3.9, len(panels))
    ends = [[steps["simulated_seconds"][-1] for steps in panel.values()] for panel in panels.values()]
    logarithmic = any(min(panel) > 0 and max(panel) > 4 * min(panel) for panel in ends)
    limits = loss_limits([run.steps for run in comparison.shown_runs], kind)
    scale, unit = choose_run_time_unit(min(map(min, ends)))

    def get_times(steps: StepColumns) -> Column:
        return steps["simulated_seconds"] / scale

    for axes, (title, panel) in zip(all_axes, panels.items(), strict=True):
        _draw_curves(axes, comparison, panel, get_times)
        axes.set_title("Each run under its own network" if title == OWN_NETWORK else title, fontsize=10)
        low, high = _x_limits([*panel.values()], kind, get_times, limits[1])
        if logarithmic:
            axes.set_xscale("log")
            axes.set_xlim(low, high)
            set_log_ticks(axes.xaxis, low, high, plain_number, most=9 // len(panels) + 1)
        else:
            axes.set_xlim(0, high)
            set_linear_ticks(axes.xaxis, 9 // len(panels) + 1)
    all_axes[0].set_ylim(*limits)
    all_axes[0].set_ylabel(loss_label(comparison.runs, kind))
    figure.supxlabel(f"Simulated time ({unit}, log scale)" if logarithmic else f"Simulated time ({unit})", fontsize=10)
    add_line_legend(figure, _select_styles(comparison))
    return figure


@with_style
def plot_loss_in_time(comparison: Comparison) -> Figure:
    """Draw the best final loss against a time limit, with panels for the lowest, middle and highest bandwidth."""
    kind = comparison.target.kind
    panels = comparison.data.panel_networks
    methods = comparison.budgeted
    styles, opacity = assign_styles(comparison), band_opacity(len(methods))
    figure, all_axes = new_figure(3.7, len(panels))
    for axes, (title, tables) in zip(all_axes, panels.items(), strict=True):
        axes.set_xscale("log")
        for method in methods:
            style = styles[method.label]
            ends, finals = mean_loss_curve(method, tables, kind, itemgetter("simulated_seconds"))
            seconds, best = _sample_best_losses(method, tables, kind)
            if best.count > 1:
                axes.fill_between(seconds, best.low, best.high, color=style.color, alpha=opacity, linewidth=0)
            axes.plot(seconds, best.mean, label=method.label, **{**style.keywords(), "marker": ""})
            axes.plot(ends, finals.mean, **{**style.keywords(), "linestyle": ""})
        references = []
        for label, (method, alone) in comparison.budgeted_alone.items():
            seconds, best = _sample_best_losses(method, alone, kind)
            references.append((axes.plot(seconds, best.mean, **ONE_SITE_LINE)[0], label))
        axes.set_title(title, fontsize=10)
        set_log_ticks(axes.xaxis, *axes.get_xlim(), plain_number, most=9 // len(panels) + 1)
    # With few seeds, the bands would set the scale and flatten the curves.
    losses = [final_loss(budget, kind) for method in methods for run in method.runs for budget in run.budgets]
    if margin := 0.05 * (max(losses) - min(losses)):
        all_axes[0].set_ylim(min(losses) - margin, max(losses) + margin)
    all_axes[0].set_ylabel(f"Final {loss_label(comparison.runs, kind).lower()}")
    figure.supxlabel("Simulated time limit (seconds, log scale)", fontsize=10)
    add_line_legend(figure, {method.label: styles[method.label] for method in methods}, references)
    return figure


def _sample_best_losses(
    method: Method, tables: Mapping[Run, StepColumns], kind: LossKind
) -> tuple[Column, Interval[Column]]:
    """Return time limits from a method's smallest to its largest budget, and its mean best loss within each."""
    ends, _ = mean_loss_curve(method, tables, kind, itemgetter("simulated_seconds"))
    seconds = np.union1d(ends, np.geomspace(ends.min(), ends.max(), _BUDGET_POINTS))
    return seconds, mean_over_seeds([find_best_losses(tables[run], seconds, kind) for run in method.runs])


def loss_limits(steps: Sequence[StepColumns], kind: LossKind) -> tuple[float, float]:
    """Return y-axis limits that focus on the loss range in which the runs differ.

    The first 10% of training may be cut off, and so may a diverging run, which would flatten all other curves.
    """
    late, lowest, highest = [], np.inf, -np.inf
    for columns in steps:
        rows, losses = loss_curve(columns, kind)
        keep = np.isfinite(losses)
        rows, losses = rows[keep], losses[keep]
        if len(losses) == 0:
            continue
        late.append(losses[rows >= 0.1 * (len(columns["step"]) - 1)].max(initial=losses[-1]))
        lowest, highest = min(lowest, float(losses.min())), max(highest, float(losses.max()))
    if not late:
        return 0.0, 1.0
    top = min(highest, float(max(late)))
    first = max(float(columns["train_loss"][0]) for columns in steps)
    if 0 < min(late) < first < top / 10:
        top = first
    extent = max(top - lowest, 1e-3 * max(abs(top), 1e-9))
    return lowest - 0.05 * extent, top + 0.05 * extent


def mean_loss_curve(
    method: Method, tables: Mapping[Run, StepColumns], kind: CurveKind, x: XValuesFn
) -> tuple[Column, Interval[Column]]:
    """Return a method's loss curve as 1-D arrays (x, loss), averaged over seeds at the steps that all seeds logged."""
    columns = [tables[run] for run in method.averaged_runs]
    curves = [loss_curve(steps, kind) for steps in columns]
    logged = [steps["step"][rows] for steps, (rows, _) in zip(columns, curves, strict=True)]
    common = reduce(np.intersect1d, logged)
    common = common[_sample_points(len(common))]
    xs, ys = [], []
    for steps, (rows, losses), numbers in zip(columns, curves, logged, strict=True):
        keep = np.searchsorted(numbers, common)
        xs.append(x(steps)[rows[keep]])
        ys.append(losses[keep])
    return np.mean(xs, axis=0), mean_over_seeds(ys)


def _select_styles(comparison: Comparison) -> dict[str, Any]:
    """Return the styles of the methods that have a loss curve."""
    silent = {method.label for method in comparison.shown if method.lacks_loss(comparison.target.kind)}
    return {label: style for label, style in assign_styles(comparison).items() if label not in silent}


@with_style
def plot_metric_vs_steps(comparison: Comparison, metric: Metric) -> Figure:
    """Draw each method's mean of a validation metric against steps, with the target if it is on that metric."""
    figure, [axes] = new_figure(3.9)
    _draw_curves(axes, comparison, {run: run.steps for run in comparison.shown_runs}, itemgetter("step"), metric)
    target, entries = comparison.target, []
    if target.quantity == metric.name:
        entries.append((axes.axhline(target.value, **REFERENCE_LINE), f"target {target.text}"))
    axes.set_xlim(left=0)
    axes.set_xlabel("Optimizer steps")
    axes.set_ylabel(f"Validation {metric.name}", parse_math=False)
    drawn = {method.label for method in comparison.shown if metric.column in method.runs[0].steps}
    add_line_legend(figure, {label: x for label, x in _select_styles(comparison).items() if label in drawn}, entries)
    return figure


def _draw_curves(
    axes: Axes, comparison: Comparison, tables: Mapping[Run, StepColumns], x: XValuesFn, metric: Metric | None = None
) -> None:
    for label, style in _select_styles(comparison).items():
        method = next(method for method in comparison.shown if method.label == label)
        xs, losses = mean_loss_curve(method, tables, metric or comparison.target.kind, x)
        if losses.count > 1:
            opacity = band_opacity(len(comparison.shown))
            axes.fill_between(xs, losses.low, losses.high, color=style.color, alpha=opacity, linewidth=0, zorder=2)
        spacing = marker_spacing(len(xs))
        axes.plot(xs, losses.mean, label=label, markevery=spacing, zorder=3, **style.keywords())


def _x_limits(tables: Sequence[StepColumns], kind: LossKind, x: XValuesFn, top: float) -> tuple[float, float]:
    """Return limits for a log x-axis, from the first point with a loss below ``top`` to the longest curve's end."""
    starts, ends = [], []
    for steps in tables:
        rows, losses = loss_curve(steps, kind)
        xs = x(steps)[rows]
        if len(xs) == 0:
            continue  # the run stopped before its first evaluation
        shown = xs[(losses <= top) & (xs > 0)]
        starts.append(float(shown.min(initial=xs[-1])))
        ends.append(float(xs[-1]))
    low, high = min(starts, default=1.0), max(ends, default=1.0)
    margin = (high / low) ** 0.03 if high > low > 0 else 1.1
    return low / margin, high * margin
