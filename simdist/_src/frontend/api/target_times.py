"""A comparison's times to the target, and what is fastest, as numeric tables."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError, warn_caller
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.frontend.api.dataframes import frame_from_rows
from simdist._src.reports.compare.assumptions import split_request
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.loss_metrics import Target, loss_curve, read_paid_seconds, time_to_loss
from simdist._src.reports.compare.margins import Margin, export_margin
from simdist._src.reports.compare.missed_targets import list_misses
from simdist._src.reports.compare.rungs import split_rungs
from simdist._src.reports.compare.timings import list_bandwidths
from simdist._src.reports.compare.winners import list_winners
from simdist._src.reports.simulation.alignment import compare_alike, list_retimed_folders
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.reports.summary_tables.ladder import export_by_rung
from simdist._src.runs.storage.labels import list_labels
from simdist._src.runs.storage.run_reader import Run, StepColumns, align_runs

if TYPE_CHECKING:
    from pandas import DataFrame


def tabulate_target_times(
    runs: Sequence[Run], targets: Sequence[float | str | None], retime: Mapping[str, list[Any]], given: Collection[str]
) -> DataFrame:
    """Return the table of :meth:`simdist.Study.time_to_target`, given the retimed grid and the keys that stay."""
    rows = [
        row | {"method": f"{row['method']}, {rung.label}", "rung": rung.label}
        for rung in split_rungs(runs)
        for row in _list_target_times(rung.runs, targets, retime, given)
    ]
    return frame_from_rows(rows or _list_target_times(runs, targets, retime, given))


def _list_target_times(
    runs: Sequence[Run], targets: Sequence[float | str | None], retime: Mapping[str, list[Any]], given: Collection[str]
) -> list[dict[str, Any]]:
    runs = align_runs(runs)
    stored = {rate for run in runs for rate in (run.bandwidth, *(retimed.bandwidth for retimed in run.retimed))}
    simulator = RunSimulator()
    rows = []
    for goal in targets:
        with block_scenario_imports(retime):
            requested, *_ = split_request(runs, list_retimed_folders(runs, retime)) or [[]]
            comparison = compare_alike(runs, goal, None, requested, simulator, given)
        target = _check_comparison(comparison).target
        for method in comparison.methods:
            for run in method.runs:
                tables = {rate: steps for rate, steps in list_bandwidths(run).items() if rate in stored}
                for bandwidth, steps in (tables or {math.nan: run.steps}).items():
                    row = {"method": method.label, "seed": run.seed, "bandwidth": float(bandwidth)}
                    rows.append(row | {"target": float(target.value)} | _read_time(run, steps, target))
    return rows


def _read_time(run: Run, steps: StepColumns, target: Target) -> dict[str, float]:
    """Return a run's time to the target in the column of its kind: measured, a lower bound or an upper bound."""
    columns = dict.fromkeys(("seconds", "at_least", "at_most"), math.nan)
    if (seconds := time_to_loss(steps, target.loss, target.curve)) is not None:
        columns["at_most" if target.is_passed_early(steps) else "seconds"] = seconds
    elif len(rows := loss_curve(steps, target.curve)[0]) and not run.diverged:
        columns["at_least"] = float(read_paid_seconds(steps, target.curve)[rows[-1]])
    return columns


def tabulate_fastest(comparison: Comparison) -> DataFrame:
    """Return the table of :meth:`simdist.Study.fastest`."""
    columns = ["from", "to", "method", "target", *Margin._fields, *(["rung"] if comparison.rungs else [])]
    return frame_from_rows(export_by_rung(comparison, _list_fastest)).reindex(
        columns=[*columns, "range", "note", "missed", "to_low", "to_high", "tie_cost"]
    )


def _list_fastest(comparison: Comparison) -> list[dict[str, Any]]:
    target = _check_comparison(comparison).target
    borrowed = f"losses of {comparison.one_site.method} across sites" if comparison.one_site else ""
    missed = list_labels(list_misses(comparison))
    return [
        {"from": fastest.low, "to": fastest.high, "method": label, "target": float(target.value)}
        | export_margin(comparison.measure_margin(fastest))
        | {"range": _format_range(fastest), "note": borrowed if label in fastest.one_site else "", "missed": missed}
        | ({"to_low": fastest.end.low, "to_high": fastest.end.high} if fastest.end else {})
        | ({"tie_cost": math.expm1(fastest.regret)} if fastest.is_tie else {})
        for fastest in list_winners(comparison)
        for label in fastest.labels
    ]


def _format_range(fastest: FastestRange) -> str:
    return OWN_NETWORK if math.isnan(fastest.low) else fastest.span


def _check_comparison(comparison: Comparison) -> Comparison:
    """Raise InputError if there is no target, and warn of what a report's headline would say about the conditions."""
    if not comparison.target.exists:
        raise InputError(f"got no target ({comparison.target.rule}); expected runs with losses, and target=LOSS")
    for sentence in comparison.condition_notes:
        warn_caller(sentence, UserWarning)
    return comparison
