"""Plan measured runs with what a user may specify, and summarize the errors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pandas as pd

from analysis.fidelity.gpu_runs.tables import GIB, SERVER_GPUS, build_scenario, describe_software
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.measured_speed import calibrate_plan
from simdist._src.extras.planner.memory import SAFETY_MARGIN
from simdist._src.extras.planner.memory_fit import has_room
from simdist._src.extras.planner.step_range import count_critical_seconds
from simdist._src.runs.measured_step import MeasuredStep
from simdist.errors import InputError

DEFAULTS = "Defaults"
NAMED = "Software named"
MEASURED = "One step measured"
BOTH = "Software named, one step measured"
#: The runs that could stand for each other's measurement have the same values in these columns.
_MODEL_AND_GPU = ["source", "device", "device_gb", "width", "precision"]
#: The number of runs of each model that serve as the measurement in turn.
MEASUREMENTS = 3
#: A group needs this many layouts that ran for their order to be compared.
MIN_LAYOUTS = 4


def predict_runs(runs: pd.DataFrame) -> Iterator[dict[str, Any]]:
    """Yield a row for each run and for each way to plan it. Runs that are too large to plan are left out."""
    cache = SimulatorCache()
    for _, group in runs.groupby(_MODEL_AND_GPU):
        scales = list(_calibrate(group))
        for number, run in enumerate(group.itertuples()):
            ways: list[tuple[str, dict[str, Any]]] = [(DEFAULTS, {})]
            if run.status == "ok":
                ways.append((NAMED, describe_software(run)))
            others = [changes for measured, changes in scales if measured != run.id]
            if run.status == "ok" and others:
                ways += others[number % len(others)].items()
            for way, changes in ways:
                try:
                    yield _describe(run, way, plan(build_scenario(run, changes), cache))
                except InputError:
                    break


def _calibrate(group: pd.DataFrame) -> Iterator[tuple[str, dict[str, dict[str, Any]]]]:
    """Yield random runs among those on the fewest GPUs, each with the settings that scale plans to it."""
    ended = group[(group.status == "ok") & (group.tp <= SERVER_GPUS)]
    smallest = ended[ended.gpus == ended.gpus.min()]
    for run in smallest.sample(min(MEASUREMENTS, len(smallest)), random_state=0).itertuples():
        ways = {MEASURED: {}, BOTH: describe_software(run)}
        try:
            for changes in ways.values():
                calibration = calibrate_plan(build_scenario(run, changes), MeasuredStep(run.step_seconds))
                changes["compute.scale"] = calibration.scale
        except InputError:
            continue
        yield run.id, ways


def _describe(run: Any, way: str, planned: RunEstimate) -> dict[str, Any]:
    low, high = planned.step_range
    memory = planned.memory
    is_allocated = pd.notna(run.allocated_gib)
    planned_gib = (memory.in_use() if is_allocated else memory.reserved()) / GIB
    return {
        "id": run.id,
        "source": run.source,
        "software": run.software,
        "held_out": run.held_out,
        "wide": run.tp > SERVER_GPUS,
        "way": way,
        "group": run.group,
        "real_seconds": run.step_seconds,
        "planned_seconds": planned.step_seconds,
        "has_room": has_room(memory, SAFETY_MARGIN),
        "error": planned.step_seconds / run.step_seconds - 1,
        "in_range": float(low <= run.step_seconds <= high) if run.status == "ok" else None,
        "range_ratio": high / low,
        "compute_factor": 1 + (run.step_seconds - planned.step_seconds) / count_critical_seconds(planned),
        "memory_error": planned_gib / (run.allocated_gib if is_allocated else run.reserved_gib) - 1,
        "right_verdict": memory.fits() == (run.status == "ok"),
    }


def tabulate_errors(predictions: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield the errors of each way to plan, for all runs within a server, for each source, and across servers."""
    yield "Specified", "Runs", "Steps", "Median error", "Worst", "In the range", "Range", "Memory", "Right verdicts"
    for way in (DEFAULTS, NAMED, MEASURED, BOTH):
        rows = predictions[predictions.way == way]
        narrow = rows[~rows.wide]
        for title, part in [("all", narrow), *narrow.groupby("source"), ("tensor across servers", rows[rows.wide])]:
            timed = part.dropna(subset="error")
            if len(timed):
                yield way, str(title), *_summarize_times(timed), *_summarize_memory(part, way == DEFAULTS)


def _summarize_times(rows: pd.DataFrame) -> list[str]:
    errors = [f"{rows.error.abs().median():.1%}", f"{max(rows.error, key=abs):+.0%}"]
    return [str(len(rows)), *errors, f"{rows.in_range.mean():.0%}", f"{rows.range_ratio.median():.2f}x"]


def _summarize_memory(rows: pd.DataFrame, with_verdicts: bool) -> list[str]:
    errors = rows.memory_error.dropna().abs()
    verdicts = f"{rows.right_verdict.mean():.0%} of {len(rows)}" if with_verdicts else ""
    return [f"{errors.median():.1%} of {len(errors)}" if len(errors) else "", verdicts]


def tabulate_choices(predictions: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield how default plans order each group's measured layouts, and what the first one with room in memory loses."""
    yield "Group", "Layouts", "Rank correlation", "Slower than the fastest", "A faster choice ran out of memory"
    results = []
    for name, rows in predictions[(predictions.way == DEFAULTS) & ~predictions.wide].groupby("group"):
        ordered = rows.sort_values(["has_room", "planned_seconds"], ascending=[False, True])
        ran = ordered.dropna(subset="real_seconds")
        if len(ran) >= MIN_LAYOUTS:
            correlation = ran.planned_seconds.corr(ran.real_seconds, method="spearman")
            regret = ran.real_seconds.iloc[0] / ran.real_seconds.min() - 1
            results.append((correlation, regret))
            has_failed = ordered.index[0] != ran.index[0]
            yield str(name), str(len(ran)), f"{correlation:.2f}", f"{regret:.1%}", "yes" if has_failed else ""
    if results:
        correlation, regret = pd.DataFrame(results).median()
        yield "Median", "", f"{correlation:.2f}", f"{regret:.1%}", ""


def tabulate_factors(predictions: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield the percentiles of real over planned compute time, from which the ranges are set."""
    yield "Specified", "Runs", "10th", "50th", "80th", "90th"
    for (way, wide, software), rows in predictions.dropna(subset="error").groupby(["way", "wide", "software"]):
        title = f"{software}{', tensor across servers' if wide else ''} ({len(rows)})"
        yield str(way), title, *(f"{factor:.2f}" for factor in rows.compute_factor.quantile([0.1, 0.5, 0.8, 0.9]))
