"""Classification accuracy against the share of attackers: python -m analysis.attacker_share (two minutes).

Trains any missing runs of ``scenarios/attacker_share.py``, prints their accuracy and draws the gallery's figure.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.nn.functional as F
from matplotlib.ticker import PercentFormatter

import simdist
from simdist._src.reports.figures.style import add_line_legend, line_styles, new_figure, with_style
from simdist._src.runs.builders import build_task

ROOT = Path(__file__).parents[1]
#: Accuracy by attack, method and share of attackers.
Curves = dict[str, dict[str, dict[float, float]]]


def measure_accuracy(run: simdist.Run) -> float:
    """Return the share of held-out digits that the run's final model classifies correctly; NaN outputs are wrong."""
    params = run.parameters
    x, labels = map(torch.cat, zip(*build_task(run.scenario).validation, strict=True))
    blocks = sum(name.startswith("blocks.") for name in params) // 2
    for layer in ("input", *(f"blocks.{i}" for i in range(blocks))):
        x = F.relu(F.linear(x, params[f"{layer}.weight"], params[f"{layer}.bias"]))
    logits = F.linear(x, params["head.weight"], params["head.bias"])
    return float(((logits.argmax(-1) == labels) & logits.isfinite().all(-1)).double().mean())


def collect_curves(runs: Iterable[simdist.Run]) -> Curves:
    """Return the runs' accuracy. A method's run without attackers starts its curve for every attack."""
    curves: Curves = defaultdict(lambda: defaultdict(dict))
    undisturbed = {}
    for run in runs:
        attack, method, accuracy = run.scenario.attack, str(run.scenario.label), measure_accuracy(run)
        if attack is None:
            undisturbed[method] = {0.0: accuracy}
        else:
            curves[attack.name][method][attack.workers / run.scenario.workers] = accuracy
    return {name: {key: undisturbed[key] | x for key, x in methods.items()} for name, methods in curves.items()}


@with_style
def draw_curves(curves: Curves, path: Path) -> None:
    """Save a figure with one panel per attack."""
    figure, panels = new_figure(3.2, len(curves))
    styles = line_styles(list(next(iter(curves.values()))))
    for axes, (attack, methods) in zip(panels, curves.items(), strict=True):
        for method, points in methods.items():
            axes.plot(list(points), list(points.values()), clip_on=False, **styles[method].keywords())
        axes.set(title=attack, xlabel="Share of attackers", xticks=list(points), ylim=(0, 1))
        axes.xaxis.set_major_formatter(PercentFormatter(1, decimals=0))
    panels[0].set_ylabel("Validation accuracy")
    panels[0].yaxis.set_major_formatter(PercentFormatter(1))
    add_line_legend(figure, styles)
    figure.savefig(path, dpi=110)


def report_accuracy(out: Path) -> None:
    """Train any missing runs in ``out``, print their accuracy and draw it."""
    curves = collect_curves(simdist.sweep(ROOT / "scenarios" / "attacker_share.py", out=out))
    for attack, methods in curves.items():
        for method, points in methods.items():
            print(f"{attack}, {method}:", ", ".join(f"{x:.1%} at {share:.0%}" for share, x in points.items()))
    draw_curves(curves, ROOT / "docs" / "images" / "attacker_share.png")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/gallery/attacker_share"), help="a folder for the runs")
    report_accuracy(parser.parse_args().out)
