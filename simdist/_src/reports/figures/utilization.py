"""Compute utilization against bandwidth, as estimated by ``simdist plan --compare``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

from simdist._src.reports.compare.display_order import choose_style_indices
from simdist._src.reports.figures.style import (
    GRAY,
    TEXT_BOX,
    add_line_legend,
    line_styles,
    new_figure,
    set_bandwidth_axis,
    with_style,
)


@with_style
def plot_utilization(
    curves: Mapping[str, Mapping[float, float]],
    bandwidth: float,
    target: float | None,
    conditions: str,
    one_site: Mapping[float, float] | None = None,
    is_upload: bool = False,
) -> Figure:
    """Draw each method's compute utilization against the bandwidth of the slow links.

    Args:
        curves: by method, the utilization at each bandwidth in bit/s.
        bandwidth: the cluster's own bandwidth, which is marked like the ``target`` utilization, if there is one.
        conditions: what is held constant, for the axis label.
        one_site: by bandwidth, the utilization at which the cluster is as fast as one of its sites alone.
        is_upload: whether the bandwidths are upload rates, which are lower than the download rates.
    """
    figure, (axes,) = new_figure(3.9)
    styles = line_styles(list(curves), choose_style_indices(list(curves)))
    for label, curve in curves.items():
        axes.plot(list(curve), list(curve.values()), label=label, **styles[label].keywords())
    set_bandwidth_axis(axes, [rate for curve in curves.values() for rate in curve])
    axes.set_xlabel(f"Slow-link {'upload rate' if is_upload else 'bandwidth'} (log scale)\n{conditions}")
    axes.set_ylim(0, 1.06)
    axes.yaxis.set_major_formatter(PercentFormatter(1.0))
    axes.set_ylabel("Compute utilization")
    axes.axvline(bandwidth, color=GRAY, linewidth=0.8, zorder=1)
    look: dict[str, Any] = {
        "color": GRAY,
        "fontsize": 8.5,
        "textcoords": "offset points",
        "bbox": TEXT_BOX,
        "zorder": 1.5,
    }
    axes.annotate("your link", (bandwidth, 1.0), xycoords=axes.get_xaxis_transform(), xytext=(3, -11), **look)
    if target is not None:
        axes.axhline(target, color=GRAY, linewidth=0.8, zorder=1)
        axes.annotate("target", (1.0, target), xycoords=axes.get_yaxis_transform(), xytext=(3, -3), **look)
    extra = []
    if one_site:
        area = axes.fill_between(list(one_site), list(one_site.values()), color="#EBEBEB", linewidth=0, zorder=0)
        extra.append((area, "One site is faster"))
    add_line_legend(figure, styles, extra)
    return figure
