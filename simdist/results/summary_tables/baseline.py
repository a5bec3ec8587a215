"""Each method against the baseline: the first in the study's or sweep's file."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from simdist.results.compare.comparison import Comparison
from simdist.results.compare.confidence_intervals import Interval
from simdist.results.compare.methods import Method
from simdist.results.compare.ranking import against
from simdist.results.compare.timings import log_seconds
from simdist.results.summary_tables.base import RATIO, TIMES, Cell, Table, log_cell, spread
from simdist.results.summary_tables.comparison import Row, until


def baseline_table(comparison: Comparison) -> Table:
    """Say how much higher each other method ends, and how many times as fast it gets to the target on each network."""
    baseline, target = comparison.baseline, comparison.target
    others = [method for method in comparison.shown if method is not baseline]
    if baseline is None or not others:
        return Table("baseline", "Against the baseline", ["method"], [])
    title = f"Against {baseline.label}: difference in final loss"
    header, networks = ["method", "final loss"], comparison.networks
    times: dict[str, dict[int, Any]] = {}
    if target.exists:
        title += f", and speedup to loss {target.text}"
        header += networks
        found = log_seconds(comparison.shown, np.array([target.loss]), [*networks.values()], target.kind)
        times = {label: {seed: one[0] for seed, one in by_seed.items()} for label, by_seed in found.items()}
    rows: list[Row] = []
    for method in others:
        row: Row = [method.label, _loss(comparison.final_losses, method.label, baseline.label)]
        rows.append([*row, *(_speeds(times, comparison.final_losses, method, baseline) if times else [])])
    note = "* Significant at the 95% level, paired by seed." if comparison.seeds > 1 else ""
    return Table("baseline", title, header, rows, note)


def _loss(losses: Mapping[str, Mapping[int, float]], method: str, baseline: str) -> Cell:
    if method not in losses or baseline not in losses:
        return Cell("–")
    more, sure = _difference(losses, None, method, baseline)
    if not math.isfinite(more.mean):
        diverged = [label for label in (method, baseline) if math.inf in losses[label].values()]
        return Cell(f"{' and '.join(diverged)} diverged" if diverged else "no seed in common", decided=bool(sure))
    low, high = (float(more.low), float(more.high)) if math.isfinite(more.half) else (None, None)
    text = f"{'+' if more.mean > 0 else ''}{spread(float(more.mean), float(more.half))}"
    return Cell(_marked(text, sure), float(more.mean), low, high, bool(sure))


def _speeds(times: Any, losses: Mapping[str, Mapping[int, float]], method: Method, baseline: Method) -> list[Cell]:
    less, sure = _difference(times, losses, baseline.label, method.label)
    cells = []
    for at, decided in enumerate(sure.tolist()):
        gain = Interval(float(less.mean[at]), float(less.half[at]), less.count)
        if math.isfinite(gain.mean):
            cell = log_cell(gain, RATIO)
        else:
            logs = {one: [by_seed[at] for by_seed in times[one.label].values()] for one in (method, baseline)}
            late = [one for one in logs if not all(map(math.isfinite, logs[one]))]
            names = {method: "", baseline: f"{baseline.label}: "}
            texts = [f"{names[one]}{until(one, logs[one], TIMES).text}" for one in late]
            cell = Cell("; ".join(texts) or "no seed in common")
        cells.append(Cell(_marked(cell.text, decided), cell.value, cell.low, cell.high, decided))
    return cells


def _difference(values: Any, losses: Any, one: str, other: str) -> tuple[Interval[Any], Any]:
    """Return ``one - other``, seed by seed, and whether it surely has its sign."""
    difference, above = against(one, other, values, losses)
    return difference, above | against(other, one, values, losses)[1]


def _marked(text: str, decided: bool) -> str:
    return f"{text}*" if decided else text
