"""The titles, captions and conditions of the figures that rank methods by bandwidth."""

from __future__ import annotations

from simdist._src.reports.compare.best_method import build_target_map
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.missed_targets import find_near_misses
from simdist._src.reports.figures.best_method import (
    plot_best_by_target,
)
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.time_vs_bandwidth import (
    log_times_by_bandwidth,
    plot_speedup_vs_bandwidth,
    plot_time_vs_bandwidth,
)
from simdist._src.runs.storage.labels import list_labels, rate_label

RETIME_HINT = "add bandwidths without retraining: simdist retime RUN network.bandwidth=10Mbit/s,1Gbit/s"
PER_LINK_RATES = "the links have individual rates instead of a single bandwidth"


def _no_bandwidths_reason(comparison: Comparison) -> str:
    steps = comparison.timings.steps
    if any(len(times) > 1 for times in steps.values()):
        return ""
    if not steps:
        return PER_LINK_RATES
    rates = sorted({rate_label(rate) for times in steps.values() for rate in times})
    return f"every run was timed at one bandwidth only ({', '.join(rates)}); {RETIME_HINT}"


def draw_time_vs_bandwidth(comparison: Comparison) -> ReportFigure:
    """Return the figure of the time to the target, or why there is none."""
    target = comparison.target
    title = f"Time to {target.goal} by bandwidth" if target.exists else "Time to a loss"
    reached = log_times_by_bandwidth(comparison)
    reason = _no_bandwidths_reason(comparison)
    if comparison.timings.steps and not reached:
        reason = f"no method reaches {target.goal}" if target.exists else f"there is no target loss: {target.rule}"
    if reason:
        return ReportFigure("time_vs_bandwidth", title, "", None, reason)
    caption = f"Lower is faster.{_describe_marks(comparison)}"
    missed = [
        method.label
        for method in comparison.shown
        if method.label not in reached and not method.lacks_loss(target.kind)
    ]
    if missed:
        caption += f" Not reached by every seed of: {list_labels(missed)}."
    return ReportFigure("time_vs_bandwidth", title, caption, plot_time_vs_bandwidth(comparison), names_winner=True)


def draw_speedup(comparison: Comparison) -> ReportFigure:
    """Return the figure of the speedup over the baseline, or why there is none."""
    name = "speedup_vs_bandwidth"
    baseline = (comparison.baseline or comparison.shown[0]).label
    title = f"Speedup over {baseline} by bandwidth"
    if len(comparison.shown) < 2:
        return ReportFigure(name, title, "", None, "there is only one method", applicable=False)
    if len(comparison.timings.common) < 2:
        reason = _no_bandwidths_reason(comparison) or f"the runs share at most one bandwidth; {RETIME_HINT}"
        return ReportFigure(name, title, "", None, reason)
    if not comparison.ranges_across_sites or baseline not in comparison.reaching:
        return ReportFigure(name, title, "", None, f"{baseline} and another method must reach the target")
    if baseline in comparison.upper_bounds:
        return ReportFigure(name, title, "", None, f"the time of {baseline} is only an upper bound")
    caption = f"Higher is faster.{_describe_marks(comparison)}"
    return ReportFigure(name, title, caption, plot_speedup_vs_bandwidth(comparison, baseline), names_winner=True)


def _describe_marks(comparison: Comparison) -> str:
    text = ""
    if comparison.ranges:
        text += f" Shading shows the winner, and hatching a tie or a crossover's {comparison.uncertainty.name}."
    if comparison.seeds > 1:
        text += " Lines are geometric means over seeds, with 95% confidence intervals."
    if comparison.one_site:
        text += " The gray line is one site alone at the same global batch."
    if find_near_misses(comparison):
        text += " A pale line is the whole run of a method that ends just short of the target."
    return text


def draw_best_by_target(comparison: Comparison) -> ReportFigure:
    """Return the figure of the fastest choice by target, or why there is none."""
    title = "Fastest method by target loss and bandwidth"
    if len(comparison.shown) < 2:
        return ReportFigure("best_method", title, "", None, "there is only one method", applicable=False)
    if comparison.target.metric:
        return ReportFigure("best_method", title, "", None, "the target is not a loss", applicable=False)
    found = build_target_map(comparison) if comparison.target.exists else None
    if found is None or len(found.targets) < 2:
        why = _no_bandwidths_reason(comparison) or "no loss is reached by all seeds of a method at several bandwidths"
        return ReportFigure("best_method", title, "", None, why)
    caption = "The crossover bandwidth depends on the target loss. White areas are ties."
    if comparison.one_site:
        caption += " In the gray area, if any, one site alone beats every method."
    return ReportFigure("best_method", title, caption, plot_best_by_target(comparison, found), names_winner=True)
