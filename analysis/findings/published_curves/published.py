"""The figures that the findings cite from the validation curves of the Orth-Dion paper (arXiv 2605.16341).

    python -m analysis.findings.published_curves.published orth-dion-val-loss.json

Laura Gomezjurado Gonzalez, one of the authors, published that file in ``scripts/paint/data/`` of
LauraGomezjurado/lauragomezjurado.github.io (commit e2f75bd1). It has one run per method and rank, of Llama 3 with 320M
parameters and width 768, on 3.2B tokens of C4. The command prints its figures, and fails if they differ from ``CITED``.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from analysis.findings.published_curves.curves import Curve
from simdist._src.base.files.formats.markdown import format_markdown_table


class RankFigures(NamedTuple):
    """How Orth-Dion at one rank compares with Muon, and with Dion at that rank.

    Attributes:
        multiplier_at_20: its steps to the loss that Muon has after 20% of its run, over Muon's steps to that loss.
        multiplier_at_50: the same after 50%.
        multiplier_at_70: the same after 70%.
        passed_after: the share of its run after which Muon has Orth-Dion's final loss.
        minus_dion: its final loss minus Dion's.
        gap_closed: Dion's final loss minus its own, as a share of Dion's minus Muon's.
        saved_at_50: the share of Dion's steps that it saves, to the loss that Muon has after 50% of its run.
        saved_at_70: the same after 70%.
        saved_at_end: the same, to Dion's final loss.
    """

    multiplier_at_20: float
    multiplier_at_50: float
    multiplier_at_70: float
    passed_after: float
    minus_dion: float
    gap_closed: float
    saved_at_50: float
    saved_at_70: float
    saved_at_end: float


#: The figures at rank d/2, d/4 and d/8, by divisor.
CITED = {
    2: RankFigures(1.0508, 1.0051, 1.0228, 0.8093, -0.0047, 0.0914, 0.0114, 0.0065, 0.1179),
    4: RankFigures(1.1916, 1.0821, 1.081, 0.7673, -0.0061, 0.0706, 0.0095, 0.0107, 0.1254),
    8: RankFigures(1.4242, 1.173, 1.1683, 0.7258, -0.0043, 0.035, 0.005, 0.0137, 0.1175),
}
#: The mean spectral norm of Dion's updates, as the same author's post on the paper states it.
DION_NU = {2: 1.34, 4: 1.28, 8: 1.20}


def compare_curves(orth_dion: Curve, dion: Curve, muon: Curve) -> RankFigures:
    """Return the figures of one rank, from runs of equal length."""

    def compare_steps(other: Curve, loss: float) -> float:
        return orth_dion.count_steps(loss) / other.count_steps(loss)

    return RankFigures(
        multiplier_at_20=compare_steps(muon, muon.read_loss(0.2)),
        multiplier_at_50=compare_steps(muon, muon.read_loss(0.5)),
        multiplier_at_70=compare_steps(muon, muon.read_loss(0.7)),
        passed_after=muon.count_steps(orth_dion.final_loss) / muon.length,
        minus_dion=orth_dion.final_loss - dion.final_loss,
        gap_closed=(dion.final_loss - orth_dion.final_loss) / (dion.final_loss - muon.final_loss),
        saved_at_50=1 - compare_steps(dion, muon.read_loss(0.5)),
        saved_at_70=1 - compare_steps(dion, muon.read_loss(0.7)),
        saved_at_end=1 - compare_steps(dion, dion.final_loss),
    )


def read_published(file: Path) -> dict[str, Curve]:
    """Return the curves of the author's file, by label."""
    curves = {}
    for series in json.loads(file.read_text(encoding="utf-8"))["series"]:
        steps = np.array([point["x"] for point in series["points"]], dtype=np.float64)
        losses = np.array([point["y"] for point in series["points"]], dtype=np.float64)
        curves[series["label"]] = Curve(steps, losses)
    return curves


def measure_published(curves: Mapping[str, Curve]) -> dict[int, RankFigures]:
    """Return the figures of each rank, to four decimals."""
    figures = {}
    for divisor in DION_NU:
        rank = f"rf {1 / divisor}"
        exact = compare_curves(curves[f"Orth-Dion, {rank}"], curves[f"Dion, {rank}"], curves["Muon"])
        figures[divisor] = RankFigures(*(round(value, 4) for value in exact))
    return figures


def main() -> None:
    """Print the figures of the author's file, and check the cited ones."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("file", type=Path, help="the author's JSON file")
    curves = read_published(parser.parse_args().file)
    figures = measure_published(curves)
    rows = [[name, *(f"{getattr(one, name):.4f}" for one in figures.values())] for name in RankFigures._fields]
    print(format_markdown_table(["Figure", *(f"d/{divisor}" for divisor in figures)], rows, literal=False))
    for label, curve in curves.items():
        tail = curve.read_loss(0.88) - curve.final_loss
        ending = f"ends at {curve.final_loss:.4f}, after a fall of {tail:.4f} in the last 12% of the steps"
        print(f"{label} reaches 3.40 in {curve.count_steps(3.40):,.0f} steps, and {ending}.")
    if figures != CITED:
        sys.exit("These figures differ from CITED.")


if __name__ == "__main__":
    main()
