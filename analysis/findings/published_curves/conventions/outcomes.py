"""The signatures of each convention beside the published ones, and the registered decision.

python -m analysis.findings.published_curves.conventions.outcomes
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean

from analysis.findings.published_curves.conventions import design
from analysis.findings.published_curves.curves import Curve, read_curves
from analysis.findings.published_curves.published import CITED, DION_NU, compare_curves
from simdist._src.base.files.formats.markdown import format_markdown_table

HERE = Path(__file__).parent
#: The published value of each signature, by divisor.
SIGNATURES = {
    "passed_after": {divisor: figures.passed_after for divisor, figures in CITED.items()},
    "gap_closed": {divisor: figures.gap_closed for divisor, figures in CITED.items()},
    "nu": DION_NU,
}
#: Dion with its default momentum.
DION = design.name_series("code 0.05", 4, unit_columns=True)

Curves = Mapping[str, Mapping[int, Curve]]


def measure_figure(curves: Curves, label: str, divisor: int, name: str) -> list[float]:
    """Return a convention's figure at one rank for each seed: ``nu``, or a field of ``RankFigures``."""
    unit_columns = curves[design.name_series(label, divisor, unit_columns=True)]
    if name == "nu":
        return [curve.nu for curve in unit_columns.values()]
    return [
        getattr(compare_curves(curve, unit_columns[seed], curves[design.MUON][seed]), name)
        for seed, curve in curves[design.name_series(label, divisor)].items()
    ]


def measure_distances(curves: Curves, label: str, signature: str) -> list[float]:
    """Return each seed's distance from the published values of a signature, as a mean over the ranks."""
    by_rank = [
        [abs(value - published) for value in measure_figure(curves, label, divisor, signature)]
        for divisor, published in SIGNATURES[signature].items()
    ]
    return [fmean(ranks) for ranks in zip(*by_rank, strict=True)]


def find_behind(distances: Mapping[str, Sequence[float]]) -> set[str]:
    """Return the conventions than which another is closer on every seed."""
    return {
        label
        for label, own in distances.items()
        if any(all(theirs < ours for theirs, ours in zip(other, own, strict=True)) for other in distances.values())
    }


def list_lost_signatures(curves: Curves) -> dict[str, list[str]]:
    """Return the signatures on which each convention is behind."""
    behind = {
        signature: find_behind({label: measure_distances(curves, label, signature) for label in design.CONVENTIONS})
        for signature in SIGNATURES
    }
    return {label: [name for name in SIGNATURES if label in behind[name]] for label in design.CONVENTIONS}


def average_final_loss(curves: Curves, *series: str) -> float:
    """Return the mean final loss over all seeds of the given series."""
    return fmean(curve.final_loss for name in series for curve in curves[name].values())


def choose_convention(curves: Curves) -> str:
    """Return the convention that is behind on the fewest signatures; the lowest final loss breaks a tie."""
    lost = list_lost_signatures(curves)

    def rank(label: str) -> tuple[int, float]:
        series = [design.name_series(label, divisor) for divisor in design.DIVISORS]
        return len(lost[label]), average_final_loss(curves, *series)

    return min(lost, key=rank)


def format_figure(curves: Curves, name: str) -> str:
    """Return a table of one figure's mean and range over the seeds, for every convention and rank."""
    average = geometric_mean if name.startswith("multiplier") else fmean
    published = DION_NU if name == "nu" else {divisor: getattr(one, name) for divisor, one in CITED.items()}
    rows = [["published", *(f"{value:.3f}" for value in published.values())]]
    for label in design.CONVENTIONS:
        by_rank = [measure_figure(curves, label, divisor, name) for divisor in design.DIVISORS]
        rows.append([label, *(f"{average(one):.3f} ({min(one):.3f} to {max(one):.3f})" for one in by_rank)])
    return format_markdown_table([name, *(f"d/{divisor}" for divisor in design.DIVISORS)], rows, literal=False)


def list_page_rows(curves: Curves) -> list[str]:
    """Return the Markdown rows of the finding's table."""
    rows = []
    for label in design.CONVENTIONS:
        cells = [
            ", ".join(
                f"{factor * fmean(measure_figure(curves, label, one, name)):.{digits}f}" for one in design.DIVISORS
            )
            for name, factor, digits in (("nu", 1, 2), ("gap_closed", 100, 0), ("passed_after", 100, 0))
        ]
        loss = average_final_loss(curves, design.name_series(label, 4))
        rows.append(f"| {label} | {' | '.join(cells).replace('-0,', '0,')} | {loss:.3f} |")
    return rows


def main() -> None:
    """Print every series' final losses, the figures, and the decision."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    curves = read_curves(HERE / "curves.csv")
    rows = [
        [series, f"{average_final_loss(curves, series):.3f}", ", ".join(f"{x.final_loss:.3f}" for x in seeds.values())]
        for series, seeds in curves.items()
    ]
    print(format_markdown_table(["Series", "Final loss", "Seeds"], rows, literal=False), end="\n\n")
    print(*list_page_rows(curves), "", sep="\n")
    for name in (*SIGNATURES, "minus_dion", "multiplier_at_50", "multiplier_at_70"):
        print(format_figure(curves, name), end="\n\n")
    for label, lost in list_lost_signatures(curves).items():
        distances = ", ".join(f"{name} {fmean(measure_distances(curves, label, name)):.3f}" for name in SIGNATURES)
        excess = average_final_loss(curves, design.name_series(label, 4)) - average_final_loss(curves, DION)
        print(f"{label}: distances {distances}; behind on {', '.join(lost) or 'none'};", end=" ")
        print(f"at d/4, {excess:+.3f} from Dion with its default momentum")
    print(f"Chosen: {choose_convention(curves)}")


if __name__ == "__main__":
    main()
