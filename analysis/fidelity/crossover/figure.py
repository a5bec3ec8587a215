"""The figure of measured times to a loss on their predicted curves."""

from __future__ import annotations

import pandas as pd

from analysis.fidelity.crossover.cases import METHODS, TARGET_LOSS
from simdist._src.reports.figures import style


@style.with_style
def draw(curves: pd.DataFrame, times: pd.DataFrame) -> bytes:
    """Return a PNG image with a panel for each delay, in which lines are predicted and markers measured."""
    styles = style.line_styles([*METHODS])
    figure, panels = style.new_figure(3.4, curves.delay.nunique())
    for axes, (delay, predicted) in zip(panels, curves.groupby("delay"), strict=True):
        for method, look in styles.items():
            curve = predicted[predicted.method == method]
            points = times[(times.method == method) & (times.delay == delay)]
            axes.plot(curve.rate * 1e6, curve.predicted, **look.keywords(marker=""))
            axes.plot(points.rate * 1e6, points.measured, **look.keywords(linestyle=""))
        axes.set_yscale("log")
        axes.set_title(f"{delay} ms each way" if delay else "No delay")
        style.set_bandwidth_axis(axes, [*predicted.rate * 1e6])
    style.set_log_ticks(panels[0].yaxis, *panels[0].get_ylim(), "{:g}".format, most=6)
    panels[0].set_ylabel(f"Seconds to loss {TARGET_LOSS} (log scale)")
    panels[1].text(0.97, 0.95, "Lines: predicted\nMarkers: measured", ha="right", va="top", transform=axes.transAxes)
    style.add_line_legend(figure, styles)
    return style.render_figure(figure)["png"]
