"""Orth-Dion's multipliers over Muon at each width, beside the published ones.

python -m analysis.findings.published_curves.widths.outcomes
"""

from __future__ import annotations

import argparse
import math
from itertools import pairwise, product
from pathlib import Path
from statistics import geometric_mean

from analysis.findings.published_curves.conventions import design as conventions
from analysis.findings.published_curves.curves import read_curves
from analysis.findings.published_curves.published import CITED
from analysis.findings.published_curves.widths import design
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.reports.compare.multiplier import TokenMultiplier

HERE = Path(__file__).parent
#: The published multipliers by divisor, for the loss that Muon has after each share of its run.
PUBLISHED = {
    0.5: {divisor: figures.multiplier_at_50 for divisor, figures in CITED.items()},
    0.7: {divisor: figures.multiplier_at_70 for divisor, figures in CITED.items()},
}


def measure_multiplier(width: int, label: str, divisor: int, share: float) -> TokenMultiplier:
    """Return a series' steps to the loss that Muon has after a share of its run, over Muon's; infinite if never."""
    folder = HERE.parent / "conventions" if width == design.WIDTHS[0] else HERE / str(width)
    curves = read_curves(folder / "curves.csv")
    by_seed = {}
    for seed in design.SEEDS:
        muon = curves[conventions.MUON][seed]
        loss = muon.read_loss(share)
        steps = curves[conventions.name_series(label, divisor)][seed].count_steps(loss)
        by_seed[seed] = steps / muon.count_steps(loss)
    return TokenMultiplier(geometric_mean(by_seed.values()), by_seed, "curves")


def list_rows(share: float) -> list[list[str]]:
    """Return each series' multipliers, the published one, and the two registered decisions."""
    rows = []
    for label, (divisor, published) in product(design.CONVENTIONS, PUBLISHED[share].items()):
        multipliers = [measure_multiplier(width, label, divisor, share) for width in design.WIDTHS]
        distances = [abs(one.value - published) for one in multipliers]
        approaches = all(after < before for before, after in pairwise(distances))
        finite = [one for one in multipliers if math.isfinite(one.value)]
        contained = sum(1 <= published <= one.value or one.value <= published <= 1 for one in finite)
        values = [f"{one.value:.2f}" if one in finite else "not reached" for one in multipliers]
        series = [label.removeprefix("code "), f"d/{divisor}"]
        rows.append(
            [*series, *values, f"{published:.2f}", "yes" if approaches else "no", f"{contained} of {len(finite)}"]
        )
    return rows


def main() -> None:
    """Print the table of each target, and the seeds' multipliers."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    header = ["`beta`", "rank", *(f"width {width}" for width in design.WIDTHS), "published", "approaches", "between"]
    for share in PUBLISHED:
        print(f"To the loss that Muon has after {share:.0%} of its run:")
        print(format_markdown_table(header, list_rows(share), literal=False), end="\n\n")
    for label, divisor, width in product(design.CONVENTIONS, conventions.DIVISORS, design.WIDTHS):
        seeds = measure_multiplier(width, label, divisor, 0.5).by_seed.values()
        print(f"{label}, d/{divisor}, width {width}, after 50%: {', '.join(f'{value:.2f}' for value in seeds)}")


if __name__ == "__main__":
    main()
