"""The table of the conditions that differ between the methods of a comparison."""

from __future__ import annotations

from simdist.results.compare.comparison import Comparison
from simdist.results.summary_tables.base import Table


def build_condition_table(comparison: Comparison) -> Table:
    """Return a row per unequal quantity and method; empty if the methods are compared alike."""
    rows = [
        [difference.condition.name, quantity, label, value]
        for difference in comparison.data.differences
        for quantity, by_label in difference.values.items()
        for label, value in by_label.items()
    ]
    note = "\n".join(difference.state_remedy() for difference in comparison.data.differences)
    header = ["condition", "quantity", "method", "value"]
    return Table("conditions", "Conditions that differ between the methods", header, rows, note)
