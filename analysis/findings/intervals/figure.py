"""The figure of the interval study: final loss against the interval, and time to a loss against bandwidth."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from analysis.findings.intervals import design
from analysis.findings.intervals.outcomes import list_targets
from analysis.findings.recipes.outcomes import ALONE, StudyResults, interpolate_times, summarize_endings
from simdist._src.reports.figures import style

#: The budget whose target the recipe study's figure shows too.
_TARGET_STEPS = 720


@style.with_style
def draw_figure(results: StudyResults, file: Path) -> None:
    """Draw the losses, and for each latency the times of every method at its fastest interval."""
    arms = pd.DataFrame([{"label": label, **arm._asdict()} for label, arm in design.build_arms().items()])
    arms = arms.set_index("label")
    looks = style.line_styles([*arms.method.unique()])
    target = list_targets(results.runs)[_TARGET_STEPS]
    figure = Figure(figsize=(11.0, 4.4), layout="constrained")
    left, *panels = figure.subplots(1, 3)
    _draw_losses(left, summarize_endings(results.runs).join(arms), looks)
    panels[1].sharey(panels[0])
    for axes, latency in zip(panels, design.LATENCIES.values(), strict=True):
        times = interpolate_times(results.runs[results.runs.latency == latency], results.alone, target)
        for method, best in times.drop(columns=ALONE).T.groupby(arms.method).min().iterrows():
            axes.plot(best.index, best, markevery=3, **looks[str(method)].keywords())
        axes.axhline(times[ALONE].min(), label=ALONE if axes is panels[0] else None, **style.ONE_SITE_LINE)
        axes.set(title=f"Best interval, {latency.replace('ms', ' ms')} apart", ylim=(0, 3 * times[ALONE].min()))
        style.set_bandwidth_axis(axes, [*times.index])
        axes.set_xticks(axes.get_xticks()[::2])
    panels[0].set_ylabel(f"Simulated seconds to a loss of {target:.3f}")
    figure.legend(loc="outside upper center", ncols=4)
    figure.savefig(file, dpi=style.DPI, metadata={"Software": None})


def _draw_losses(axes: Axes, endings: pd.DataFrame, looks: dict[str, style.LineStyle]) -> None:
    for method, look in looks.items():
        own = endings[endings.method == method].sort_values("interval")
        way = "local steps" if own.is_local.all() else "larger batch"
        axes.vlines(own.interval, own.low, own.high, color=look.color, linewidth=0.9)
        axes.plot(own.interval, own.loss, label=f"{method} ({way})", **look.keywords())
    axes.set(title="Equal tokens", xlabel="Micro-batches per synchronization", ylabel="Final loss (nats per token)")
    axes.set_xscale("log")
    intervals = sorted(endings.interval.unique())
    axes.set_xticks(intervals, map(str, intervals))
    axes.minorticks_off()
