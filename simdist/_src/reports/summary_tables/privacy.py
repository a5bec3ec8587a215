"""The epsilon column of tables that include private runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from simdist._src.reports.compare.privacy import find_guarantee, is_private
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.runs.progress import format_epsilon
from simdist._src.runs.storage.run_reader import Run


def build_epsilon_cells(groups: Sequence[Sequence[Run]]) -> list[Cell]:
    """Return the largest epsilon of each group of runs, with its delta if those differ; empty if no run is private."""
    if not any(is_private(run) for runs in groups for run in runs):
        return []
    guarantees, cells = [*map(find_guarantee, groups)], []
    deltas = {guarantee.delta for guarantee in guarantees if guarantee}
    for runs, guarantee in zip(groups, guarantees, strict=True):
        if guarantee is None:
            cells.append(Cell("unknown" if all(map(is_private, runs)) else "not private"))
        else:
            delta = f" (δ {guarantee.delta:g})" if len(deltas) > 1 else ""
            cells.append(Cell(format_epsilon(guarantee.epsilon) + delta, guarantee.epsilon))
    return cells


def add_epsilon_column(table: Table, groups: Sequence[Sequence[Run]]) -> Table:
    """Append the column ``epsilon`` if any run is private; ``groups`` holds the runs of each row."""
    if not (cells := build_epsilon_cells(groups)):
        return table
    rows = [[*row, cell] for row, cell in zip(table.rows, cells, strict=True)]
    return replace(table, header=[*table.header, "epsilon"], rows=rows)
