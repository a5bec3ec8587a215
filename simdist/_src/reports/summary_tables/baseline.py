"""The table that compares each method with the baseline, the first method in the study or sweep file."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import Interval
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.uncertainty import decide_losses
from simdist._src.reports.compare.verdict import decide
from simdist._src.reports.summary_tables.base import RATIO_SCALES, TIME_SCALES, Cell, Table, geomean_cell, mean_cell
from simdist._src.reports.summary_tables.comparison import Row, to_target_cell


def baseline_table(comparison: Comparison) -> Table:
    """Tabulate each method against the baseline: final loss difference, and speedup to the target loss per network."""
    baseline, target = comparison.baseline, comparison.target
    others = [method for method in comparison.shown if method is not baseline]
    if baseline is None or not others or baseline.lacks_loss(target.kind):
        return Table("baseline", "Against the baseline", ["method"], [])
    title = f"Against {baseline.label}: difference in final loss"
    header = ["method", "final loss"]
    if target.exists:
        title += f", and speedup to {target.quantity} {target.text}"
        header += dict(comparison.data.timed_networks)
    rows: list[Row] = []
    for method in others:
        row: Row = [method.label, _loss_cell(comparison.data.final_losses, method.label, baseline.label)]
        rows.append([*row, *(_speedup_cells(comparison, method, baseline) if target.exists else [])])
    note = f"* The difference exceeds its {comparison.uncertainty.name}."
    return Table("baseline", title, header, rows, note, target=target.goal if target.exists else "")


def _loss_cell(losses: Mapping[str, Mapping[int, float]], method: str, baseline: str) -> Cell:
    if method not in losses or baseline not in losses:
        return Cell("–")
    ranking = decide_losses(losses)
    pair = ranking.names.index(method), ranking.names.index(baseline)
    is_decided = bool(ranking.beats[pair] or ranking.beats[pair[::-1]])
    if diverged := [label for label in (method, baseline) if math.inf in losses[label].values()]:
        return Cell(f"{' and '.join(diverged)} diverged", decided=is_decided)
    difference = float(ranking.values[pair[0]] - ranking.values[pair[1]])
    cell = mean_cell(Interval(difference, float(ranking.half_widths[pair]), len(losses[method])))
    return _mark_decided(replace(cell, text=f"+{cell.text}") if difference > 0 else cell, is_decided)


def _speedup_cells(comparison: Comparison, method: Method, baseline: Method) -> list[Cell]:
    labels = method.label, baseline.label
    means = {label: comparison.mean_log_times[label] for label in labels}
    ranking = decide(means, comparison.uncertainty, comparison.least_log_times)
    # By name, like the header, in which close bandwidths share a column.
    cells = {}
    for at, (name, _) in enumerate(comparison.data.timed_networks):
        if {*labels} <= {*comparison.reaching}:
            gain = float(means[baseline.label][at] - means[method.label][at])
            cell = geomean_cell(Interval(gain, comparison.uncertainty.between(*labels), len(method.runs)), RATIO_SCALES)
            cell = cell.mark_bound(comparison.uncertainty.find_bound(baseline.label, method.label))
        else:
            texts = []
            for compared, prefix in ((method, ""), (baseline, f"{baseline.label}: ")):
                logs = [by_seed[at] for by_seed in comparison.network_log_times[compared.label].values()]
                if compared.label not in comparison.reaching:
                    texts.append(prefix + to_target_cell(compared, comparison.target, logs, TIME_SCALES).text)
            cell = Cell("; ".join(texts))
        cells[name] = _mark_decided(
            cell, bool(ranking.beats[..., at].any()) and not method.lacks_loss(comparison.target.kind)
        )
    return [*cells.values()]


def _mark_decided(cell: Cell, is_decided: bool) -> Cell:
    return replace(cell, text=f"{cell.text}*" if is_decided else cell.text, decided=is_decided)
