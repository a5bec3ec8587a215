"""The settings that a clock or a comparison has chosen for each method."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.reports.compare.assumptions import format_changes, list_shown_changes
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.timings import list_retimings
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.taken_buckets import describe_buckets, select_buckets

_NOTE = "With the settings under “retimed with”, simdist retime gives a run the times of this report."


def list_taken_buckets(comparison: Comparison) -> dict[str, dict[str, Mapping[str, Any]]]:
    """Return method -> network name -> the numbers that ``overlap.buckets: auto`` took in the first seed's run."""

    def list_own(run: Run) -> dict[str, Mapping[str, Any]]:
        own = select_buckets(run.summary)
        by_rate = {rate: retiming.buckets for rate, retiming in list_retimings(run).items()}
        return {rate_label(rate): by_rate.get(rate, own) for rate in comparison.timings.common} or {OWN_NETWORK: own}

    return {label: list_own(run) for label, run in comparison.first_runs.items()}


def build_timing_table(comparison: Comparison) -> Table:
    """Return each method's overrides, and its buckets on each network; no rows if no method has either."""
    taken = list_taken_buckets(comparison)
    rows: list[list[Cell | str]] = []
    for label, run in comparison.first_runs.items():
        changes = list_shown_changes(run) | ({CONNECTIONS_KEY: run.connections} if run.connections else {})
        cells = [Cell(describe_buckets(choice) or "–", choice.get("buckets")) for choice in taken[label].values()]
        rows.append([label, " ".join(format_changes(changes)), *cells])
    header = ["method", "retimed with", *next(iter(taken.values()))]
    has_buckets = any(any(by_network.values()) for by_network in taken.values())
    title = "Timing settings, and the buckets that auto took on each network"
    if has_buckets:
        return Table("timing_settings", title, header, rows, _NOTE)
    changed = [row[:2] for row in rows] if any(row[1] for row in rows) else []
    return Table("timing_settings", "Timing settings", header[:2], changed, _NOTE)
