"""The table of individual runs, including those that stopped early."""

from __future__ import annotations

import math

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.loss_metrics import bytes_to_loss, lacks_loss, time_to_loss
from simdist._src.reports.compare.verdict import Bound
from simdist._src.reports.summary_tables.base import (
    SECOND_SCALES,
    SIZE_SCALES,
    Cell,
    Table,
    build_quantity_cell,
    number_text,
)
from simdist._src.reports.summary_tables.privacy import add_epsilon_column
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.stored_mesh import BUBBLES_NOTE, has_pipeline

#: step time breakdown; hidden communication is included in the compute time
SPLIT = ("compute_seconds", "hidden_comm_seconds", "exposed_comm_seconds")


def run_table(comparison: Comparison) -> Table:
    """Return a table with one row per run; simulated times are given only for each method's best setting."""
    target = comparison.target
    places = comparison.data.panel_networks
    header = ["run", "learning rate", "training loss of the last step", "final validation loss",
              "slow-link bytes per step", "total bytes per step",
              "sent per worker and step", "sent in total", "computing per step, own network", "hidden traffic",
              "exposed traffic", *(f"simulated time, {place}" for place in places)]  # fmt: skip
    if target.exists:
        header += [*(f"time to {target.text}, {place}" for place in places), f"sent per worker to {target.text}"]
    note = BUBBLES_NOTE if has_pipeline(comparison.runs) else ""
    table = Table("runs", "All runs", header, [_row(comparison, run) for run in comparison.runs], note)
    # Budgets are timed in their own table, and never before their last step.
    if comparison.budgeted:
        table = table.select_columns(header[: header.index("exposed traffic") + 1])
    return add_epsilon_column(table, [[run] for run in comparison.runs])


def _row(comparison: Comparison, run: Run) -> list[Cell | str]:
    so_far = "" if run.finished else " so far"
    summary, target = run.summary, comparison.target
    computing, *traffic = (run.mean_seconds(name) for name in SPLIT)
    row: list[Cell | str] = [
        run.label,
        _build_number_cell((run.scenario.get("optimizer") or {}).get("lr")),
        _build_number_cell(summary.get("final_train_loss"), so_far),
        _build_number_cell(summary.get("final_val_loss"), so_far),
        build_quantity_cell(run.bottleneck_bytes_per_step, SIZE_SCALES),
        build_quantity_cell(run.total_bytes_per_step, SIZE_SCALES),
        build_quantity_cell(summary.get("sent_bytes_per_worker_per_step"), SIZE_SCALES),
        build_quantity_cell(summary.get("sent_bytes_total"), SIZE_SCALES, so_far),
        build_quantity_cell(computing, SECOND_SCALES, ", excluding compression" if run.compresses_free else ""),
        *(build_quantity_cell(value, SECOND_SCALES) for value in traffic),
    ]
    tables = [place.get(run) for place in comparison.data.panel_networks.values()]
    row += [
        build_quantity_cell(table["simulated_seconds"][-1] if table else None, SECOND_SCALES, so_far)
        for table in tables
    ]
    if target.exists:
        never = Cell("–" if lacks_loss(run, target.kind) else "never" if run.finished else "not so far")
        bound: Bound = "≤" if target.is_passed_early(run.steps) else ""
        for steps_table in tables:
            time = time_to_loss(steps_table, target.loss, target.curve) if steps_table else math.nan
            row.append(never if time is None else build_quantity_cell(time, SECOND_SCALES).mark_bound(bound))
        sent = bytes_to_loss(run.steps, target.loss, target.curve)
        row.append(never if sent is None else build_quantity_cell(sent, SIZE_SCALES).mark_bound(bound))
    return row


def _build_number_cell(value: object, more: str = "") -> Cell:
    if not isinstance(value, int | float) or math.isnan(value):
        return Cell("–")
    return Cell(number_text(value) + more, float(value))
