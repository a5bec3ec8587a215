"""Draw the figure of the token budget study from its CSV files into ``docs/images``.

Usage: ``python -m analysis.findings.token_budgets.figures``
"""

from __future__ import annotations

import argparse
from pathlib import Path

from analysis.findings.figures import IMAGES
from analysis.findings.token_budgets.tables import (
    BASELINE,
    average_times,
    choose_targets,
    interpolate_times,
    read_losses,
)
from simdist._src.reports.figures import style


@style.with_style
def main(folder: Path = IMAGES) -> None:
    """Plot time against bandwidth, to the baseline's loss at the largest budget and at half of it."""
    figure, panels = style.new_figure(4.4, 2)
    figure.set_figwidth(9.0)
    looks, targets = style.line_styles([*read_losses()]), choose_targets()
    lines = [panels[0].plot([], [], **look.keywords())[0] for look in looks.values()]
    figure.legend(lines, [*looks], loc="outside upper center", ncols=4, handlelength=3.4, columnspacing=1.2)
    for axes, steps in zip(panels, (targets.index[0], targets.index[0] // 2), strict=True):
        times, alone = average_times(targets[steps])
        for method in times:
            seeds = interpolate_times(targets[steps])[method].groupby("bandwidth")
            axes.plot(times.index, times[method], markevery=3, **looks[method].keywords())
            axes.fill_between(times.index, seeds.min(), seeds.max(), color=looks[method].color, alpha=0.1, linewidth=0)
        axes.axhline(alone.min(), **style.ONE_SITE_LINE)
        axes.text(
            times.index[0],
            alone.min() * 0.88,
            alone.idxmin().replace(", ", ",\n"),
            va="top",
            color=style.GRAY,
            bbox=style.TEXT_BOX,
            zorder=0.9,
        )
        if missing := [method for method in looks if method not in times]:
            note = "\n".join(["Not reached on every seed:", *missing])
            axes.text(
                0.97,
                0.97,
                note,
                transform=axes.transAxes,
                ha="right",
                va="top",
                color=style.GRAY,
                bbox=style.TEXT_BOX,
                zorder=0.9,
            )
        axes.set_yscale("log")
        axes.set_title(f"To {targets[steps]:.3f}, {BASELINE}'s loss in {steps:,} steps", fontsize=10)
        style.set_bandwidth_axis(axes, [*times.index])
    style.set_log_ticks(panels[0].yaxis, *panels[0].get_ylim(), style.plain_number)
    panels[0].set_ylabel("Simulated seconds (log scale)")
    figure.savefig(folder / "token_budgets.png", dpi=style.DPI, metadata={"Software": None})


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    main()
