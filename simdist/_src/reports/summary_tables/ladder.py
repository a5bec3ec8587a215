"""The tables of a comparison with rungs: each method's token multiplier by rung, and the rungs' own tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.rung_multipliers import measure_rung_multipliers
from simdist._src.reports.compare.rungs import Rung
from simdist._src.reports.compare.token_multipliers import get_baseline
from simdist._src.reports.summary_tables.base import Cell, Table, mean_cell
from simdist._src.runs.storage.labels import list_labels, quote_label

Records = list[dict[str, Any]]


def build_ladder_table(comparison: Comparison) -> Table:
    """Return a row per rung and method, with its final loss and the token multipliers of its seeds."""
    rows: list[list[Cell | str]] = []
    sources = set()
    for rung, multipliers in measure_rung_multipliers(comparison).items():
        for label, losses in comparison.rungs[rung].data.final_losses.items():
            size = Cell(f"{rung.parameters:,}", rung.parameters)
            rows.append([rung.label, size, label, mean_cell(mean_interval([*losses.values()]))])
            rows[-1] += _format_multiplier(multipliers.get(label))
        sources |= {multiplier.source for multiplier in multipliers.values()}
    header = ["rung", "parameters", "method", "final loss", "token multiplier", "best seed", "worst seed"]
    title = f"Tokens needed for the loss of {quote_label(get_baseline(comparison).label)}, as a multiple of its own"
    note = "Read from losses in mid-run. A study with budgets compares finished runs." if "curves" in sources else ""
    return Table("ladder", title, header, rows, note)


def _format_multiplier(multiplier: TokenMultiplier | None) -> list[Cell]:
    if multiplier is None:
        return [Cell("–")] * 3
    # A bound is exported as text, so that no program takes it for a measured value.
    cells = [Cell(multiplier.text, None if multiplier.bound else multiplier.value)]
    if multiplier.bound or multiplier.is_baseline:
        return [*cells, Cell("–"), Cell("–")]
    seeds = multiplier.by_seed.values()
    return [*cells, *(Cell(f"{value:.2f}×", value) for value in (min(seeds), max(seeds)))]


def describe_order(comparison: Comparison) -> str:
    """Say whether the methods that all rungs have finish in the same order on each of them."""
    losses = {rung.label: at_rung.data.final_losses for rung, at_rung in comparison.rungs.items()}
    shared = [label for label in comparison.data.final_losses if all(label in by_label for by_label in losses.values())]
    orders: dict[str, list[str]] = {}
    for rung, rung_losses in losses.items():
        means = {label: fmean(rung_losses[label].values()) for label in shared}
        orders.setdefault(list_labels(sorted(means, key=means.__getitem__)), []).append(rung)
    if len(shared) < 2:
        return f"Each of the {len(losses)} rungs is concluded separately."
    if len(orders) == 1:
        return f"By mean final loss, the order is the same on all {len(losses)} rungs: {next(iter(orders))}."
    parts = [f"At {' and at '.join(rungs)}: {order}." for order, rungs in orders.items()]
    return f"By mean final loss, the order changes between the rungs. {' '.join(parts)}"


def export_by_rung(comparison: Comparison, export: Callable[[Comparison], Records]) -> Records:
    """Return the records that ``export`` gives for each rung, with its label, or for a comparison without rungs."""
    if not comparison.rungs:
        return export(comparison)
    return [record | {"rung": rung.label} for rung, at_rung in comparison.rungs.items() for record in export(at_rung)]


def stack_tables(tables: Mapping[Rung, Sequence[Table]]) -> list[Table]:
    """Merge the rungs' tables of the same name into one, with a last column that names the rung."""
    by_name: dict[str, list[tuple[Rung, Table]]] = {}
    for rung, rung_tables in tables.items():
        for table in rung_tables:
            by_name.setdefault(table.name, []).append((rung, table))
    stacked = []
    for parts in by_name.values():
        header = [*dict.fromkeys(name for _, table in parts for name in table.header)]
        rows = []
        for rung, table in parts:
            mark = f"{rung.label} ({table.target})" if table.target else rung.label
            cells = (dict(zip(table.header, row, strict=True)) for row in table.rows)
            rows += [[*(row.get(name, Cell("–")) for name in header), mark] for row in cells]
        first = parts[0][1]
        title = " / ".join(dict.fromkeys(table.title for _, table in parts))
        note = "\n".join(dict.fromkeys(line for _, table in parts for line in table.note.splitlines()))
        stacked.append(replace(first, title=title, header=[*header, "rung"], rows=rows, note=note, target=""))
    return stacked
