"""Draw the README's figure from the folder of ``simdist demo``.

    python analysis/demo_figure.py runs/bandwidth_vs_convergence docs/images/demo.png

It answers one question, so it leaves out Dion and the lower rank. The demo's own report shows all methods.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.figures.style import GRAY, WIDTH, render_figure, with_style
from simdist._src.runs.storage.labels import rate_label

LOW_RANK = "Orth-Dion d/4"
REFERENCE = "Muon"
COLORS = {"AdamW": "#999999", REFERENCE: "#D55E00", LOW_RANK: "#009E73", "MuLoCo": "#0072B2"}
#: The names of the curves stand left of them, in a margin of this factor in bandwidth.
_MARGIN = 8


@with_style
def draw(comparison: Comparison) -> Figure:
    """Return the time to the target against bandwidth, shaded where the low-rank method beats the reference."""
    race = comparison.race_across_sites
    [crossover] = race.select({LOW_RANK, REFERENCE}).crossovers
    assert crossover.below == LOW_RANK
    assert comparison.one_site is not None
    figure = Figure(figsize=(WIDTH, 3.9), layout="constrained")
    axes = figure.add_subplot(xscale="log", yscale="log")
    rates = race.grid
    slowest = rates[0]

    def name_curve(text: str, seconds: float, color: str) -> None:
        axes.text(slowest / 1.08, seconds, text, color=color, fontweight="bold", ha="right", va="center")

    for label, color in COLORS.items():
        seconds = interpolate_seconds(race.curves[label], rates)
        axes.plot(rates, seconds, color=color, linewidth=2.6 if label in (LOW_RANK, REFERENCE) else 1.6)
        name_curve(label, seconds[0], color)
    alone = comparison.one_site.seconds
    axes.hlines(alone, slowest, rates[-1], color="black", linewidth=1.2, linestyles="dashed")
    name_curve("One site alone", alone, "black")

    axes.axvspan(slowest, crossover.rate, color=COLORS[LOW_RANK], alpha=0.12, linewidth=0)
    axes.plot(crossover.rate, interpolate_seconds(race.curves[REFERENCE], [crossover.rate]), "o", color="black")
    shaded = rates[rates <= crossover.rate]
    times = {label: interpolate_seconds(race.curves[label], shaded) for label in COLORS} | {"one site alone": alone}
    faster = [label for label, seconds in times.items() if np.all(seconds < times[LOW_RANK])]
    title = f"Orth-Dion beats Muon below {crossover.text}\nFaster than both there: {' and '.join(faster) or 'none'}"
    axes.set_title(title, fontweight="bold")
    ticks = [rate for rate in (1e7, 1e8, 1e9, 1e10) if slowest <= rate <= rates[-1]]
    axes.set_xticks(ticks, [rate_label(rate) for rate in ticks])
    axes.set_yticks([0.5, 1, 2, 5, 10, 20], ["0.5", "1", "2", "5", "10", "20"])
    axes.minorticks_off()
    axes.grid(False)
    axes.set_xlim(slowest / _MARGIN, rates[-1])
    axes.set_xlabel("Bandwidth between the two sites", color=GRAY)
    axes.set_ylabel("Simulated seconds to AdamW's final loss", color=GRAY)
    return figure


def main() -> None:
    """Write the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, help="the demo's folder")
    parser.add_argument("out", type=Path, help="the PNG file to write")
    given = parser.parse_args()
    figure = draw(build_comparison([given.runs], explained=True))
    given.out.write_bytes(render_figure(figure, formats=["png"])["png"])


if __name__ == "__main__":
    main()
