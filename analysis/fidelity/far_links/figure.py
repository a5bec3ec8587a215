"""Plot signed error against payload size, with one panel per group of cases."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from analysis.fidelity.far_links.cases import KIB
from analysis.fidelity.far_links.predict import Prediction
from simdist._src.reports.figures.style import DPI, GRAY, WIDTH, save_figure, with_style

#: Larger errors are clipped to the edge of the plot.
EDGE = 0.2
_SIZES = (16, 32, 64, 128, 256, 768, 1024, 2048, 4096)
_MARKERS = {
    "all_to_all": ("o", "#d95f0e"), "all_reduce": ("s", "#225ea8"), "reduce_scatter": ("D", "#41b6c4"),
    "all_gather": ("^", "#238b45"), "broadcast": ("v", "#88419d"), "send": (">", "#444444"),
    "exchange": ("X", "#cc4c78"),
}  # fmt: skip


@with_style
def draw(parts: Sequence[tuple[str, Sequence[Prediction]]], stem: Path) -> tuple[Path, Path]:
    """Plot the prediction errors by group and save them as PNG and SVG."""
    figure = Figure(figsize=(WIDTH, 1.25 * len(parts) + 1), dpi=DPI, layout="constrained")
    panels = figure.subplots(len(parts), 1, sharex=True, squeeze=False)[:, 0]
    for axes, (part, some) in zip(panels, parts, strict=True):
        axes.axhspan(-3, 3, color="#e5e5e5", zorder=0)
        axes.axhline(0, color=GRAY, linewidth=0.8)
        for place, (op, (marker, colour)) in enumerate(_MARKERS.items()):
            own = [one for one in some if one.measured.case.op == op]
            across = [_SIZES.index(round(one.measured.case.payload_bytes / KIB)) + place * 0.1 - 0.3 for one in own]
            errors = [100 * max(-EDGE, min(EDGE, one.error)) for one in own]
            axes.plot(across, errors, linestyle="", marker=marker, color=colour, markersize=4, markeredgewidth=0)
        axes.set_ylim(-100 * EDGE - 2, 100 * EDGE + 2)
        axes.set_title(part, loc="left", fontsize=9.5, pad=3)
    panels[-1].set_xticks(range(len(_SIZES)), [f"{size:,}" for size in _SIZES])
    panels[-1].set_xlabel("payload (KiB)")
    figure.supylabel("error of the simulated seconds (%); grey: 3 %", fontsize=10)
    kinds = [
        Line2D([], [], linestyle="", marker=marker, color=colour, label=op.replace("_", "-"))
        for op, (marker, colour) in _MARKERS.items()
    ]
    figure.legend(handles=kinds, loc="outside upper center", ncols=4, fontsize=8.5)
    return save_figure(figure, stem)
