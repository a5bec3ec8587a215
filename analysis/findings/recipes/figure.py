"""The figure of the compression recipe study: final loss against bytes, and time to a loss against bandwidth."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from analysis.findings.recipes.design import BASELINE, QUANTIZED_MUON, RECIPE
from analysis.findings.recipes.outcomes import (
    ALONE,
    StudyResults,
    find_best_recipe,
    interpolate_times,
    select_target,
    summarize_endings,
)
from simdist._src.reports.figures import style

_BEST = style.LineStyle("#D55E00", "-", "o")
_RECIPE_COLOR = "#888888"


@style.with_style
def draw_figure(results: StudyResults, file: Path) -> None:
    """Draw both panels. The peers, the best recipe and the best quantized Muon have the same look in each."""
    endings = summarize_endings(results.runs)
    endings["sent"] /= results.runs.steps.max()
    peers = [label for label in results.runs.method.unique() if not label.startswith((RECIPE, QUANTIZED_MUON))]
    if (quantized := find_best_recipe(endings, family=QUANTIZED_MUON)) is not None:
        peers.append(quantized)
    looks = dict(zip(peers, (look for look in style.LINE_STYLES if look.color != _BEST.color), strict=False))
    if (best := find_best_recipe(endings)) is not None:
        looks[best] = _BEST
    figure = Figure(figsize=(10.0, 4.8), layout="constrained")
    left, right = figure.subplots(1, 2)
    _draw_front(left, endings, looks)
    target = select_target(results.runs)
    _draw_times(right, interpolate_times(results.runs, results.alone, target), looks)
    right.set_ylabel(f"Simulated seconds to a loss of {target:.3f}")
    figure.legend(loc="outside upper center", ncols=4)
    figure.savefig(file, dpi=style.DPI, metadata={"Software": None})


def _draw_front(axes: Axes, endings: pd.DataFrame, looks: dict[str, style.LineStyle]) -> None:
    recipes = endings[endings.index.str.startswith(RECIPE)]
    front = recipes[recipes.recipe_front]
    target = endings.high[BASELINE]
    axes.axhline(target, **style.REFERENCE_LINE)
    axes.text(0.01, target, f"{BASELINE}'s worst seed", transform=axes.get_yaxis_transform(), va="bottom")
    axes.plot(recipes.sent, recipes.loss, "o", color=_RECIPE_COLOR, markersize=3.5, label=f"{RECIPE}'s recipes")
    axes.step(front.sent, front.loss, where="post", color=_RECIPE_COLOR, linewidth=1.0)
    axes.vlines(recipes.sent, recipes.low, recipes.high, color=_RECIPE_COLOR, linewidth=0.6)
    quantized = endings[endings.index.str.startswith(QUANTIZED_MUON)]
    color = next((look.color for label, look in looks.items() if label in quantized.index), _RECIPE_COLOR)
    axes.plot(quantized.sent, quantized.loss, "o-", color=color, markersize=3.5, linewidth=1.0)
    axes.vlines(quantized.sent, quantized.low, quantized.high, color=color, linewidth=0.6)
    for label, x in quantized.iterrows():
        bits = str(label).removeprefix(QUANTIZED_MUON).split()[0]
        axes.annotate(f"{bits} Muon", (x.sent, x.loss), xytext=(-6, -6), textcoords="offset points", ha="right")
    for label, look in looks.items():
        x = endings.loc[label]
        axes.vlines(x.sent, x.low, x.high, color=look.color, linewidth=0.9)
        axes.plot(x.sent, x.loss, label=label, **look.keywords())
        if label.startswith((RECIPE, QUANTIZED_MUON)):  # The legend names them, and their labels would not fit.
            continue
        side = "right" if (front.sent / x.sent).between(1.0, 1.1, "neither").any() else "center"  # clear of the front
        axes.annotate(label, (x.sent, x.low), xytext=(0, -11), textcoords="offset points", ha=side)
    axes.set(xscale="log", xlabel="Slow-link kB per step", ylabel="Final loss (nats per token)")
    axes.margins(0.1)
    style.set_log_ticks(axes.xaxis, *axes.get_xlim(), lambda size: f"{size / 1e3:g}")


def _draw_times(axes: Axes, times: pd.DataFrame, looks: dict[str, style.LineStyle]) -> None:
    for label, look in looks.items():
        if label in times:
            axes.plot(times.index, times[label], markevery=3, **look.keywords())
    axes.axhline(times[ALONE].min(), label=ALONE, **style.ONE_SITE_LINE)
    axes.set_yscale("log")
    style.set_log_ticks(axes.yaxis, *axes.get_ylim(), style.plain_number)
    style.set_bandwidth_axis(axes, [*times.index])
