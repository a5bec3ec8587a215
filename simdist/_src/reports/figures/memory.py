"""The memory figure of ``simdist plan``: one worker's memory use over a simulated step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from simdist._src.base.settings.units import format_size
from simdist._src.reports.figures.style import BAR_STYLES, GRAY, new_figure, with_style


class MemoryInterval(NamedTuple):
    """The memory in use during one time interval of a step.

    Attributes:
        begin, end: seconds since the start of the step.
        sizes: bytes by category, in the same order for every interval.
    """

    begin: float
    end: float
    sizes: Mapping[str, float]


@with_style
def plot_memory_over_step(
    course: Sequence[MemoryInterval], reserved: float, device: float | None, name: str, phases: Sequence[str] = ()
) -> Figure:
    """Draw memory use over one step as a stacked area chart by category.

    Args:
        course: the step's intervals, in order.
        reserved: bytes reserved by the allocator.
        device: the device's capacity in bytes; None if unknown.
        name: the device's name.
        phases: if the intervals are in order but not to scale, the name of the phase of each, which labels the axis.
    """
    seconds = [time for interval in course for time in (interval.begin, interval.end)]
    # assign styles before dropping empty categories, so that they match across figures
    styles = dict(zip(course[0].sizes, BAR_STYLES, strict=False))
    kinds = [kind for kind in styles if any(interval.sizes[kind] for interval in course)]
    layers = [[interval.sizes[kind] / 1e9 for interval in course for _ in (0, 1)] for kind in kinds]
    figure, (axes,) = new_figure(3.4)
    areas = axes.stackplot(seconds, layers, edgecolor=GRAY, linewidth=0.4)
    for area, kind in zip(areas, kinds, strict=True):
        area.set(facecolor=styles[kind][0], hatch=styles[kind][1])
    peak = max(course, key=lambda interval: sum(interval.sizes.values()))
    peak_bytes = sum(peak.sizes.values())
    late = peak.end > 0.7 * seconds[-1]
    axes.annotate(
        f"{format_size(peak_bytes, digits=4)} in use",
        (peak.begin if late else peak.end, peak_bytes / 1e9),
        xytext=(-5 if late else 5, 0),
        textcoords="offset points",
        va="top",
        ha="right" if late else "left",
        bbox={"facecolor": "white", "edgecolor": "none", "pad": 1.0, "alpha": 0.85},
    )
    lines = {f"reserved: {format_size(reserved, digits=4)}": (reserved, (0, (1, 1.3)), "left")}
    if device is not None and device < 2 * reserved:
        lines[f"{name}: {format_size(device, digits=4)}"] = device, (0, (5, 2)), "right"
    for text, (size, dashes, side) in lines.items():
        axes.axhline(size / 1e9, color="black", linestyle=dashes, linewidth=1.2)
        place = seconds[0] if side == "left" else seconds[-1]
        below = size < max(other for other, _, _ in lines.values())
        offset, va = ((0, -3), "top") if below else ((0, 3), "bottom")
        axes.annotate(text, (place, size / 1e9), xytext=offset, textcoords="offset points", ha=side, va=va)
    top = max(peak_bytes, *(size for size, _, _ in lines.values())) / 1e9
    axes.set(xlim=(0, seconds[-1]), ylim=(0, 1.12 * top))
    axes.set_xlabel("Simulated time within the step (seconds)")
    if phases:
        _label_phases(axes, course, phases)
    axes.set_ylabel("Memory of one worker (GB)")
    figure.legend(areas[::-1], kinds[::-1], loc="outside upper center", ncols=3, handlelength=2.0, columnspacing=1.2)
    return figure


def _label_phases(axes: Axes, course: Sequence[MemoryInterval], phases: Sequence[str]) -> None:
    spans = [
        (name, [interval for _, interval in some])
        for name, some in groupby(zip(phases, course, strict=True), itemgetter(0))
    ]
    axes.set_xticks([(some[0].begin + some[-1].end) / 2 for _, some in spans], [name for name, _ in spans])
    axes.set_xticks([some[0].begin for _, some in spans], minor=True)
    axes.tick_params(axis="x", which="major", length=0, pad=6)
    axes.tick_params(axis="x", which="minor", length=8)
    axes.grid(False, axis="x")
    axes.set_xlabel("Stage with the most memory, while the pipeline is full (not to scale)")
