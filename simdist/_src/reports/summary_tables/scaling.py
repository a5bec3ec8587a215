"""The tables of a comparison over sizes of the mesh."""

from __future__ import annotations

import math
from dataclasses import replace

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.scaling import list_scaling_series
from simdist._src.reports.summary_tables.base import (
    SIZE_SCALES,
    TIME_SCALES,
    Cell,
    ReportTableName,
    Table,
    build_quantity_cell,
    mean_cell,
)
from simdist._src.reports.summary_tables.comparison import to_target_cell
from simdist._src.runs.storage.labels import join_labels, rate_label

_Record = dict[str, Cell | str]


def build_scaling_table(comparison: Comparison) -> Table:
    """Return a row per number of workers and method, with its final loss, its bytes per worker and its times."""
    all_series = list_scaling_series(comparison)
    records = []
    for series in all_series:
        for workers, sized in series.sizes.items():
            for method in sized.shown:
                record: _Record = {"series": series.title, "workers": Cell(f"{workers:,}", workers)}
                record["method"] = method.label
                record["final loss"] = mean_cell(mean_interval([*method.settings[0].losses.values()]))
                for kind, sent in series.traffic.items():
                    size = sent[method.label][workers]
                    record[f"{kind} bytes"] = build_quantity_cell(size, SIZE_SCALES)
                for name, rate in series.networks.items():
                    logs = series.measure_log_seconds(method.label, workers, rate)
                    record[name] = to_target_cell(method, series.target, logs, TIME_SCALES)
                records.append(record)
    quantities = " / ".join(dict.fromkeys(series.quantity for series in all_series))
    table = _tabulate("scaling", f"Bytes per worker and step, and simulated {quantities}", records)
    targets = " / ".join(dict.fromkeys(series.target.goal for series in all_series if series.target.exists))
    return replace(table, target=targets).mark_origin(comparison.origin)


def build_scaling_winner_table(comparison: Comparison) -> Table:
    """Return a row per number of workers and range of bandwidth, with what is fastest there."""
    records: list[_Record] = []
    for series in list_scaling_series(comparison):
        for workers, winners in series.winners.items():
            alone = [series.one_site[workers]] if workers in series.one_site else []
            records += [
                {
                    "series": series.title,
                    "workers": Cell(f"{workers:,}", workers),
                    "from": _build_rate_cell(fastest.low),
                    "to": _build_rate_cell(fastest.high),
                    "fastest": join_labels(fastest.labels, "or") if fastest.labels[1:] else fastest.labels[0],
                }
                for fastest in (*winners, *alone)
            ]
    table = _tabulate("fastest_by_workers", "Fastest method by number of workers and bandwidth", records)
    return table.mark_origin(comparison.origin)


def _build_rate_cell(rate: float) -> Cell:
    return Cell("–") if math.isnan(rate) else Cell(rate_label(rate), rate)


def _tabulate(name: ReportTableName, title: str, records: list[_Record]) -> Table:
    """Return a table of the columns that are not empty in all records."""
    header = [*dict.fromkeys(key for record in records for key, cell in record.items() if cell)]
    return Table(name, title, header, [[record.get(key, Cell("–")) for key in header] for record in records])
