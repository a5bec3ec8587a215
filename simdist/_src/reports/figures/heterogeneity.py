"""Figures of how replicas differ: in their data, and in their parameters."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from matplotlib import colormaps
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import EngFormatter, MaxNLocator

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import has_replica_drift
from simdist._src.reports.figures.style import (
    add_legend_above,
    add_line_legend,
    assign_styles,
    marker_spacing,
    new_figure,
    with_style,
    wrap_label,
)
from simdist._src.runs.storage.schemas import DataPartition

#: Number of partitions drawn side by side, and of labels or sources that get their own color.
MAX_PANELS, _MAX_GROUPS = 4, 10
_OTHER_COLOR = "#dddddd"


@with_style
def plot_replica_drift(comparison: Comparison) -> Figure:
    """Draw the replicas' consensus distance, relative to the norm of their mean, at the evaluated steps."""
    styles = assign_styles(comparison)
    figure, [axes] = new_figure(3.7)
    shown = {label: run for label, run in comparison.first_runs.items() if has_replica_drift(run)}
    for label, run in shown.items():
        measured = np.isfinite(run.steps["replica_drift"])
        steps, drift = run.steps["step"][measured], run.steps["replica_drift"][measured]
        spacing = marker_spacing(len(steps)) if len(steps) > 2 else 1
        axes.plot(steps, drift, label=label, markevery=spacing, **styles[label].keywords())
    axes.set_xlabel("Optimizer steps")
    axes.set_ylabel("RMS distance from the replicas' mean,\nrelative to its norm")
    axes.set_xlim(left=0)
    axes.set_ylim(0, 1.08 * axes.dataLim.ymax)
    add_line_legend(figure, {label: styles[label] for label in shown})
    return figure


@with_style
def plot_partitions(partitions: Mapping[str, DataPartition]) -> Figure:
    """Draw one panel per partition, with a bar per data shard that is divided by label or source."""
    shown = dict([*partitions.items()][:MAX_PANELS])
    totals: dict[str, float] = {}
    for partition in shown.values():
        for shard in partition.shards:
            for name, share in zip(partition.groups, shard.shares, strict=False):
                totals[name] = totals.get(name, 0.0) + share * shard.size
    largest = sorted(totals, key=lambda name: -totals[name])[:_MAX_GROUPS]
    colors = {name: colormaps["tab10"](at) for at, name in enumerate(name for name in totals if name in largest)}

    most = max(len(partition.shards) for partition in shown.values())
    figure, panels = new_figure(min(2.2 + 0.2 * most, 6.0), len(shown))
    for axes, (methods, partition) in zip(panels, shown.items(), strict=True):
        sizes = np.array([shard.size for shard in partition.shards])
        rows, left = np.arange(len(sizes)), np.zeros(len(sizes))
        axes.barh(rows, sizes, color=_OTHER_COLOR)
        for name, shares in zip(
            partition.groups, np.array([shard.shares for shard in partition.shards]).T, strict=False
        ):
            if name in colors:
                held = shares > 0
                axes.barh(rows[held], (shares * sizes)[held], left=left[held], color=colors[name])
                left += shares * sizes
        axes.set_title(wrap_label(methods, 72 // len(shown)), fontsize=9)
        axes.set_xlabel(partition.unit.capitalize())
        axes.xaxis.set_major_locator(MaxNLocator(max(2, 6 // len(shown)), integer=True))
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
        axes.grid(False, axis="y")
    panels[0].set_ylabel("Data shard")
    panels[0].set_ylim(most - 0.5, -0.5)
    panels[0].yaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    entries = [(Patch(color=color), name) for name, color in colors.items()]
    if entries:
        other = [(Patch(color=_OTHER_COLOR), "other")] if len(totals) > len(colors) else []
        add_legend_above(figure, [*entries, *other], handlelength=1.2)
    return figure
