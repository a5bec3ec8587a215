"""What limits each method's step, as a table and as sentences."""

from __future__ import annotations

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.runs.storage.labels import quote_label


def build_bottleneck_table(comparison: Comparison) -> Table:
    """Return a row per method that could be retimed, with its bottleneck on each network."""
    rows: list[list[Cell | str]] = [
        [label, *(limit.label for limit in by_network.values())] for label, by_network in comparison.bottlenecks.items()
    ]
    networks = next(iter(comparison.bottlenecks.values()), {})
    return Table("bottlenecks", "What limits a step", ["method", *networks], rows)


def describe_bottlenecks(comparison: Comparison) -> list[str]:
    """Return the bottleneck of the fastest method, on all its sites, at the lowest and the highest bandwidth."""
    networks = [name for name, _ in comparison.data.timed_networks]
    sentences = []
    for name in dict.fromkeys([networks[0], networks[-1]]):
        verdict = comparison.decide_on(name, with_one_site=False)
        labels = [label for label in (verdict.leaders if verdict else ()) if label in comparison.bottlenecks]
        for label in (labels or [*comparison.bottlenecks])[:1]:
            where = "" if name == OWN_NETWORK else f" at {name}"
            sentences.append(comparison.bottlenecks[label][name].describe(f"of {quote_label(label)}{where}"))
    return sentences
