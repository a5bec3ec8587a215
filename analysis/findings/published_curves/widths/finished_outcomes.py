"""Orth-Dion's multipliers over Muon from finished runs, and the error of reading them in the middle of a schedule.

    python -m analysis.findings.published_curves.widths.finished_outcomes

This also writes ``reading_errors.csv``, with one row per target, series, width and seed.
"""

from __future__ import annotations

import argparse
import math
from itertools import product
from statistics import fmean, geometric_mean, stdev
from typing import NamedTuple

from analysis.findings.published_curves.conventions import design as conventions
from analysis.findings.published_curves.widths import design
from analysis.findings.published_curves.widths.finished import (
    HERE,
    count_finished_steps,
    read_curve,
    read_final_losses,
)
from simdist._src.base.files.formats.csv_writer import write_csv
from simdist._src.base.files.formats.markdown import format_markdown_table

ERRORS = HERE / "reading_errors.csv"
#: Orth-Dion's loss after its 420 steps, and Muon's after half of them.
TARGETS = ("final", "halfway")
#: The last losses of the author's curves at 320M: Muon's, and Orth-Dion's by divisor. See ``published.py``.
PUBLISHED_MUON = 3.2606
PUBLISHED_ORTH_DION = {2: 3.3074, 4: 3.3406, 8: 3.3781}
PUBLISHED_TOKENS = 3.2e9


class Multipliers(NamedTuple):
    """One seed's steps to a target over Muon's, ``read`` from the curves of 420 steps and from ``finished`` runs."""

    target: str
    series: str
    width: int
    seed: int
    read: float
    finished: float

    @property
    def log_error(self) -> float:
        """The natural logarithm of the reading over the true ratio.

        It is infinite if the curve misses the target, and NaN if the budgets that enclose it have not been trained.
        """
        return math.log(self.read / self.finished)


def measure_seed(target: str, series: str, width: int, seed: int) -> Multipliers:
    """Return both multipliers of a series on one seed."""
    own, muon = (read_curve(width, name, seed) for name in (series, conventions.MUON))
    loss = own.final_loss if target == "final" else muon.read_loss(0.5)
    needed = own.length if target == "final" else count_finished_steps(read_final_losses(width, series, seed), loss)
    finished = needed / count_finished_steps(read_final_losses(width, conventions.MUON, seed), loss)
    return Multipliers(target, series, width, seed, own.count_steps(loss) / muon.count_steps(loss), finished)


def measure_all(target: str) -> list[Multipliers]:
    """Return the multipliers of every series, width and seed."""
    series = [conventions.name_series(*keys) for keys in product(design.CONVENTIONS, conventions.DIVISORS)]
    return [measure_seed(target, *keys) for keys in product(series, design.WIDTHS, design.SEEDS)]


def list_multiplier_rows(target: str) -> list[list[str]]:
    """Return each series' geometric mean from finished runs at each width, with the range of its seeds."""
    rows = []
    for label, divisor in product(design.CONVENTIONS, conventions.DIVISORS):
        series = conventions.name_series(label, divisor)
        by_width = [
            [measure_seed(target, series, width, seed).finished for seed in design.SEEDS] for width in design.WIDTHS
        ]
        rows.append([label.removeprefix("code "), f"d/{divisor}", *map(_format_seeds, by_width)])
    return rows


def _format_seeds(values: list[float]) -> str:
    if any(map(math.isnan, values)):
        return "not finished"
    return f"{geometric_mean(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def list_error_rows() -> list[list[str]]:
    """Return for each target the number of readings, and the mean, standard deviation and range of their errors."""
    rows = []
    for target in TARGETS:
        measured = [one.log_error for one in measure_all(target)]
        errors = [*filter(math.isfinite, measured)]
        figures = [f"{fmean(errors):.3f}", f"{stdev(errors):.3f}", f"{min(errors):.2f} to {max(errors):.2f}"]
        rows.append([target, f"{len(errors)} of {len(measured)}", *figures])
    return rows


def convert_published(divisor: int) -> tuple[float, float]:
    """Return the factor by which Muon's tokens D must shrink for it to end at Orth-Dion's published loss, by two laws.

    The first is Chinchilla's data term, 410.7 / D^0.28 (arXiv 2203.15556). In the second, the loss is proportional to
    D^-0.044, as in ``docs/findings/ladder.md``.
    """
    gap = PUBLISHED_ORTH_DION[divisor] - PUBLISHED_MUON
    return (1 + gap * PUBLISHED_TOKENS**0.28 / 410.7) ** (1 / 0.28), (1 + gap / PUBLISHED_MUON) ** (1 / 0.044)


def list_published_row() -> list[str]:
    """Return the range of :func:`convert_published` at each rank."""
    return [" to ".join(f"{factor:.1f}" for factor in convert_published(one)) for one in conventions.DIVISORS]


def main() -> None:
    """Print the tables, and write every seed's error."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    header = ["`beta`", "rank", *(f"width {width}" for width in design.WIDTHS)]
    for target in TARGETS:
        print(f"To the {target} loss:")
        print(format_markdown_table(header, list_multiplier_rows(target), literal=False), end="\n\n")
    print(format_markdown_table(["target", "readings", "mean", "standard deviation", "range"], list_error_rows()))
    print(f"\nThe published final losses, converted: {', '.join(list_published_row())}")
    measured = [one for target in TARGETS for one in measure_all(target)]
    rows = [[*one[:4], *(f"{value:.4f}" for value in (*one[4:], one.log_error))] for one in measured]
    write_csv(ERRORS, [*Multipliers._fields, "log_error"], rows)


if __name__ == "__main__":
    main()
