"""Tables of a study with token budgets: each budget's result, and the best final loss in a given simulated time."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import numpy as np

from simdist._src.base.settings.units import round_to_digits
from simdist._src.reports.compare.budgets import find_best_losses
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.loss_metrics import LossKind, final_loss, loss_curve, read_paid_seconds
from simdist._src.reports.summary_tables.base import (
    SECOND_SCALES,
    Cell,
    Table,
    build_quantity_cell,
    mean_cell,
    seconds_text,
)
from simdist._src.runs.storage.run_reader import Run, StepColumns


def build_budget_table(comparison: Comparison) -> Table:
    """Tabulate the final loss and simulated time of each method at each budget; empty without budgets."""
    kind = comparison.target.kind
    networks = dict(comparison.data.timed_networks)
    rows: list[list[Cell | str]] = []
    for method in comparison.budgeted:
        for runs in zip(*(run.budgets for run in method.runs), strict=True):
            steps = len(runs[0].steps["step"])
            loss = mean_cell(mean_interval([final_loss(run, kind) for run in runs]))
            ends = [
                fmean(tables[run]["simulated_seconds"][steps - 1] for run in method.runs)
                for tables in networks.values()
            ]
            rows.append(
                [method.label, Cell(f"{steps:,}", steps), loss, *(build_quantity_cell(s, SECOND_SCALES) for s in ends)]
            )
    header = ["method", "steps", f"final {kind} loss", *networks]
    return Table("budgets", f"Final {kind} loss and simulated time of each budget", header, rows)


def build_loss_in_time_table(comparison: Comparison, *, brief: bool = False) -> Table:
    """Tabulate each method's best final loss within up to three time limits per network; empty without listed budgets.

    Args:
        brief: whether to cover only the networks of the figure, and name them in the column of the time limit.
    """
    kind, methods, alone = comparison.target.kind, comparison.budgeted, comparison.budgeted_alone
    if any(method.runs[0].final_budget for method in methods):  # budgets around the target share no span of time
        methods, alone = [], {}
    networks = comparison.data.panel_networks if brief else dict(comparison.data.timed_networks)
    rows: list[list[Cell | str]] = []
    for name, tables in networks.items():
        columns = [*((method, tables) for method in methods), *alone.values()]
        for limit in _choose_limits([tables[run] for method in methods for run in method.runs], kind):
            text = seconds_text(limit)
            keys: list[Cell | str] = [f"{text}, {name}"] if brief else [name, Cell(text, limit)]
            rows.append([*keys, *(_build_cell(method.runs, steps, limit, kind) for method, steps in columns)])
    header = [*([] if brief else ["network"]), "time limit", *(method.label for method in methods), *alone]
    note = "–: the smallest budget takes longer. *: the largest budget ends earlier, so more tokens may do better."
    return Table("loss_in_time", f"Best final {kind} loss within a simulated time", header, rows, note)


def _choose_limits(tables: Sequence[StepColumns], kind: LossKind) -> list[float]:
    """Return when all runs have a result, when the first exhausts its budgets, and the geometric mean of the two."""
    ends = [read_paid_seconds(steps, kind)[loss_curve(steps, kind)[0]] for steps in tables]
    if not (ends := [end for end in ends if len(end) and end.min() > 0]):
        return []
    first, last = max(end.min() for end in ends), min(end.max() for end in ends)
    middle = round_to_digits(math.sqrt(first * last), 2, round)
    return sorted({round_to_digits(first, 2, math.ceil), middle, round_to_digits(last, 2, math.floor)})


def _build_cell(runs: Sequence[Run], tables: Mapping[Run, StepColumns], limit: float, kind: LossKind) -> Cell:
    losses = [float(find_best_losses(tables[run], np.array([limit]), kind)[0]) for run in runs]
    if any(map(math.isnan, losses)):
        return Cell("–")
    cell = mean_cell(mean_interval(losses))
    exhausted = any(tables[run]["simulated_seconds"][-1] < limit for run in runs)
    return replace(cell, text=f"{cell.text}*") if exhausted else cell
