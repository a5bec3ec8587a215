"""The table that compares each method with the baseline, the first method in the study or sweep file."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.confidence_intervals import Interval
from simdist.reports.compare.methods import Method
from simdist.reports.compare.ranking import compare_pair
from simdist.reports.compare.timings import log_seconds_to_targets
from simdist.reports.summary_tables.base import RATIO_SCALES, TIME_SCALES, Cell, Table, geomean_cell, mean_cell
from simdist.reports.summary_tables.comparison import Row, to_target_cell


def baseline_table(comparison: Comparison) -> Table:
    """Tabulate each method against the baseline: final loss difference, and speedup to the target loss per network."""
    baseline, target = comparison.baseline, comparison.target
    others = [method for method in comparison.shown if method is not baseline]
    if baseline is None or not others or baseline.lacks_loss(target.kind):
        return Table("baseline", "Against the baseline", ["method"], [])
    title = f"Against {baseline.label}: difference in final loss"
    header = ["method", "final loss"]
    networks = dict(comparison.data.timed_networks)
    times: dict[str, dict[int, Any]] = {}
    if target.exists:
        title += f", and speedup to {target.quantity} {target.text}"
        header += networks
        found = log_seconds_to_targets(comparison.shown, np.array([target.loss]), [*networks.values()], target.curve)
        times = {label: {seed: one[0] for seed, one in by_seed.items()} for label, by_seed in found.items()}
    rows: list[Row] = []
    for method in others:
        row: Row = [method.label, _loss_cell(comparison.data.final_losses, method.label, baseline.label)]
        rows.append([*row, *(_speedup_cells(times, comparison.data.final_losses, method, baseline) if times else [])])
    note = "* Significant at the 95% level, paired by seed." if comparison.seeds > 1 else ""
    return Table("baseline", title, header, rows, note, target=target.goal if times else "")


def _loss_cell(losses: Mapping[str, Mapping[int, float]], method: str, baseline: str) -> Cell:
    if method not in losses or baseline not in losses:
        return Cell("–")
    difference, significant = _difference(losses, None, method, baseline)
    if not math.isfinite(difference.mean):
        diverged = [label for label in (method, baseline) if math.inf in losses[label].values()]
        text = f"{' and '.join(diverged)} diverged" if diverged else "no seed in common"
        return Cell(text, decided=bool(significant))
    cell = mean_cell(Interval(float(difference.mean), float(difference.half_width), difference.count))
    return _mark_significant(replace(cell, text=f"+{cell.text}") if difference.mean > 0 else cell, bool(significant))


def _speedup_cells(
    times: Any, losses: Mapping[str, Mapping[int, float]], method: Method, baseline: Method
) -> list[Cell]:
    difference, significant = _difference(times, losses, baseline.label, method.label)
    cells = []
    for at, decided in enumerate(significant.tolist()):
        gain = Interval(float(difference.mean[at]), float(difference.half_width[at]), difference.count)
        if math.isfinite(gain.mean):
            cell = geomean_cell(gain, RATIO_SCALES)
        else:
            logs = {one: [by_seed[at] for by_seed in times[one.label].values()] for one in (method, baseline)}
            not_reaching = [one for one in logs if not all(map(math.isfinite, logs[one]))]
            names = {method: "", baseline: f"{baseline.label}: "}
            texts = [f"{names[one]}{to_target_cell(one, logs[one], TIME_SCALES).text}" for one in not_reaching]
            cell = Cell("; ".join(texts) or "no seed in common")
        cells.append(_mark_significant(cell, decided))
    return cells


def _difference(values: Any, losses: Any, one: str, other: str) -> tuple[Interval[Any], Any]:
    """Return ``one - other`` paired by seed, and whether the difference is significant in either direction."""
    difference, above = compare_pair(one, other, values, losses)
    return difference, above | compare_pair(other, one, values, losses)[1]


def _mark_significant(cell: Cell, decided: bool) -> Cell:
    return replace(cell, text=f"{cell.text}*" if decided else cell.text, decided=decided)
