"""Bar chart of bytes per step: over the links limited by ``network.bandwidth``, and in total by purpose."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.figures.style import (
    draw_stacked_bars,
    label_bars,
    new_figure,
    size_label,
    size_scale,
    with_style,
)
from simdist._src.runs.storage.run_reader import Run

_WORDS = {
    "param_gather": "parameter gather",
    "grad_reduce": "gradient reduction",
    "batch_test": "batch size tests",
    "outer_sync": "outer synchronization",
    "activation_grads": "activation gradients",
    "tensor_forward": "forward activations",
    "tensor_backward": "backward activations",
    "expert_forward": "routed tokens",
    "expert_backward": "routed token gradients",
    "tied_sync": "tied weights",
    "ddp_sync": "DDP synchronization",
    "fsdp_sync": "FSDP setup and checks",
    "grad_clip": "gradient clipping",
    "grad_overflow": "overflow checks",
    "objects": "Python objects",
    "redistribute": "DTensor redistribution",
    "script": "the script's own calls",
}


def traffic_name(purpose: str, axis: str) -> str:
    """Return the display name for the traffic of one purpose (such as gradient reduction) on one mesh axis.

    >>> traffic_name("param_gather", "shards")
    'parameter gather (shards)'
    """
    words = _WORDS.get(purpose, purpose.replace("_", " "))
    return f"{words} ({axis.replace('stage_workers', 'workers of a stage')})" if axis else words


def slow_link_shares(runs: Sequence[Run]) -> dict[Run, float]:
    """Return the fraction of each run's bytes that crosses the links whose rate is ``network.bandwidth``.

    The result is empty if any fraction is unknown or zero, so that plots with a logarithmic byte axis can fall back to
    total bytes.
    """
    sizes = {run: run.bottleneck_bytes_per_step for run in runs}
    shares = {run: size / run.total_bytes_per_step for run, size in sizes.items() if size}
    return shares if len(shares) == len(runs) else {}


def _tabulate_traffic(run: Run) -> dict[tuple[str, ...], float]:
    """Return all workers' bytes per step by purpose and axis. A script's default process group goes unnamed."""
    table: dict[tuple[str, ...], float] = {}
    for (purpose, axis), size in run.bytes_by("purpose", "axis", per_worker=False).items():
        key = purpose, "" if run.launched and axis == "workers" else axis
        table[key] = table.get(key, 0.0) + size
    return table


@with_style
def plot_bytes_by_purpose(comparison: Comparison) -> Figure:
    """Draw each method's bytes per step (first seed) as a bar stacked by purpose and mesh axis.

    A second bar above it shows the bytes on links whose rate is ``network.bandwidth``, if they differ from the total.
    """
    tables = [*map(_tabulate_traffic, comparison.first_runs.values())]
    total = {key: sum(table.get(key, 0.0) for table in tables) for table in tables for key in table}
    keys = sorted((key for key in total if total[key] > 0), key=lambda key: (-total[key], key))
    scale, unit = size_scale(max(sum(table.values()) for table in tables))
    traffic = {kind: np.array([*sizes.values()]) for kind, sizes in comparison.data.traffic.items()}
    slow = traffic.get("slow-link", traffic["total"])
    separate = not np.allclose(slow, traffic["total"])
    figure, [axes] = new_figure(1.35 + (0.56 if separate else 0.42) * len(tables) + 0.2 * ((len(keys) + 1) // 2))
    parts = {traffic_name(*key): np.array([table.get(key, 0.0) / scale for table in tables]) for key in keys}
    layout: Any = {"offset": 0.19, "height": 0.36} if separate else {}
    if separate:
        bars = axes.barh(np.arange(len(slow)) - 0.19, slow / scale, height=0.36, color="#222222", label="slow links")
        axes.bar_label(bars, [size_label(size) for size in slow], padding=5, fontsize=9, fontweight="bold")
    draw_stacked_bars(axes, parts, lambda end: size_label(end * scale), **layout)
    label_bars(axes, [method.label for method in comparison.shown])
    key = "\nupper bar: slow links; lower bar: all links" if separate else ""
    axes.set_xlabel(f"Bytes per step, all workers ({unit}){key}")
    figure.legend(loc="outside upper center", ncols=2, handlelength=2.2, handleheight=1.1)
    return figure
