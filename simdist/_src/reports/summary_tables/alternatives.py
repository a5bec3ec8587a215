"""The table of what is fastest under the report's assumptions and under each alternative."""

from __future__ import annotations

import math

from simdist._src.reports.compare.assumptions import format_changes
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.margins import Margin, format_factor
from simdist._src.reports.compare.winners import list_winners, name_winner, winners_hold
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.runs.storage.labels import rate_label

#: the name of the report's own assumptions
AS_STATED = "as stated"


def build_fastest_table(comparison: Comparison) -> Table:
    """Return a row per assumption and range of bandwidth; empty unless several choices compete."""
    cases = [(AS_STATED, "", comparison)]
    for name, changes, other, _ in comparison.alternatives:
        cases += [(name, " ".join(format_changes(changes)), other)] if other else []
    rows: list[list[Cell | str]] = []
    for name, settings, case in cases:
        held = "yes" if winners_hold(comparison, case) else "no"
        for fastest in list_winners(case):
            margin = _format_margin(case.measure_margin(fastest))
            rows.append([name, *_format_limits(fastest), name_winner(case, fastest), held, settings, *margin])
            rows[-1].append(_format_tie_cost(fastest))
    goal = "" if comparison.lacks_losses else comparison.target.goal
    title = f"Fastest to {goal} under each assumption" if goal else "Shortest step under each assumption"
    header = ["assumption", "from", "to", "fastest", "same winners", "settings", "lead", "challenger", "fewer bytes"]
    header.append("tie cost")
    note = "Compute time is that of the forward and backward passes. --retime with the settings gives a whole report."
    return Table("assumptions", title, header, rows, note if comparison.alternatives else "", target=goal)


def _format_margin(margin: Margin | None) -> list[Cell]:
    if margin is None:
        return [Cell("–")] * 3
    saving = Cell("–") if margin.byte_factor is None else Cell(format_factor(margin.byte_factor), margin.byte_factor)
    return [Cell(format_factor(margin.lead), margin.lead), Cell(margin.challenger or "–"), saving]


def _format_limits(fastest: FastestRange) -> list[Cell]:
    if not fastest.low > 0:  # each run is on its own network
        return [Cell("–"), Cell("–")]
    limits = ((fastest.start, fastest.low), (fastest.end, fastest.high))
    return [
        Cell(crossover.text, rate, crossover.low, crossover.high) if crossover else Cell(rate_label(rate), rate)
        for crossover, rate in limits
    ]


def _format_tie_cost(fastest: FastestRange) -> Cell:
    cost = math.expm1(fastest.regret)
    return Cell(f"{math.ceil(100 * cost):,}%", cost) if fastest.is_tie else Cell("–")
