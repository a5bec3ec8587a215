"""The table of the loss that each method reaches within a simulated time, by bandwidth."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import Interval
from simdist._src.reports.compare.losses_in_time import (
    ReachedLosses,
    choose_time_limit,
    list_timed_methods,
    measure_losses,
    measure_one_site_loss,
)
from simdist._src.reports.summary_tables.base import Cell, Table, mean_cell, seconds_text

_NAME: Final = "loss_by_bandwidth"


def build_loss_by_bandwidth_table(comparison: Comparison) -> Table:
    """Tabulate the values of the figure ``loss_vs_bandwidth``; empty if there is none."""
    if not (methods := list_timed_methods(comparison)):
        return Table(_NAME, "", [], [])
    limit = choose_time_limit(comparison)
    rates = comparison.timings.common
    cells = {method.label: _build_cells(measure_losses(comparison, method, limit, rates)) for method in methods}
    cells |= {
        label: _build_cells(alone) * len(rates) for label, alone in measure_one_site_loss(comparison, limit).items()
    }
    time = Cell(seconds_text(limit), limit)
    rows: list[list[Cell | str]] = [[label, time, *row_cells] for label, row_cells in cells.items()]
    header = ["method", "time limit", *(name for name, _ in comparison.data.timed_networks)]
    note = "–: the first loss comes later. *: read in the middle of the schedule; token budgets give final losses."
    return Table(_NAME, f"Lowest {comparison.target.kind} loss within {time.text}", header, rows, note)


def _build_cells(reached: ReachedLosses) -> list[Cell]:
    losses = reached.losses
    cells = []
    for mean, half_width, is_final in zip(losses.mean, losses.half_width, reached.is_final, strict=True):
        cell = Cell("–") if math.isnan(mean) else mean_cell(Interval(float(mean), float(half_width), losses.count))
        cells.append(cell if is_final or math.isnan(mean) else replace(cell, text=f"{cell.text}*"))
    return cells
