"""The conditions of a report's methods, read from their run folders."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any

from simdist._src.reports.compare.assumptions import list_timing_differences
from simdist._src.reports.compare.conditions import (
    BATCH,
    LAYOUT,
    MODEL,
    TIMING,
    TOKENS,
    TUNING,
    Amount,
    Condition,
    Difference,
    Rival,
    find_differences,
)
from simdist._src.reports.compare.link_use import LinkUse
from simdist._src.reports.compare.methods import Method
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.grouping import select_method_settings
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.tuning_file import TuningRecord


def find_run_differences(
    methods: Sequence[Method], tunings: Sequence[TuningRecord], link_use: Mapping[Path, LinkUse]
) -> list[Difference]:
    """Return the conditions that differ between methods, each represented by its first run.

    Args:
        link_use: how the runs use the slow links, by folder, where that is known.
    """
    runs = {method.label: method.runs[0] for method in methods}
    trained = {label: run for label, run in runs.items() if not run.launched}  # a script's settings are unknown
    models = _describe_models(trained)
    batches = count_batches(trained)
    rivals = {}
    for method in methods:
        run = runs[method.label]
        facts: dict[Condition, Mapping[str, Any]] = {TUNING: {"tuning": _describe_tuning(method, tunings)}}
        facts |= link_use.get(run.path, LinkUse()).list_facts()
        if method.label in trained:
            facts |= {MODEL: models[method.label], LAYOUT: _describe_layout(run)}
            facts |= _describe_batch(run, *batches[method.label])
        rivals[method.label] = Rival(select_method_settings(run.scenario), facts)
    timing = list_timing_differences(runs)
    return [*([Difference(TIMING, timing)] if timing else []), *find_differences(rivals)]


def _describe_models(runs: Mapping[str, Run]) -> dict[str, dict[str, Any]]:
    """Return the recorded size of each run, and the workload settings that all of them have."""
    settings = {label: flatten_config({"workload": run.scenario.get("workload") or {}}) for label, run in runs.items()}
    shared = [key for key in next(iter(settings.values()), ()) if all(key in config for config in settings.values())]
    facts = {}
    for label, run in runs.items():
        facts[label] = {
            **{key: _describe_setting(settings[label][key]) for key in shared if key != "workload.batch"},
            "workload.partition": (run.scenario.get("workload", {}).get("partition") or {}).get("name", "none"),
            "parameters": run.summary.get("parameters"),
        }
    return facts


def _describe_setting(value: Any) -> Any:
    # Copies of a file may lie in several folders. The hash and the size tell whether they are the same.
    return PurePath(value).name if isinstance(value, str) else "unset" if value is None else value


def count_batches(runs: Mapping[str, Run]) -> dict[str, tuple[float | None, str]]:
    """Return the global batch of each run, and its unit. Earlier releases did not record it."""
    if all(run.summary.get("global_batch") for run in runs.values()):
        return {
            label: (run.summary["global_batch"], run.summary.get("batch_unit", "tokens")) for label, run in runs.items()
        }
    schedules = {label: (run.scenario.get("schedule") or {}).get("name") for label, run in runs.items()}
    replicas = {run.scenario.get("mesh", {}).get("replicas") for run in runs.values()}
    # Some schedules use a replica as their server, which only their classes say.
    is_known = len({*schedules.values()}) == 1 or len(replicas) == 1
    return {label: (_count_examples(run) if is_known else None, "examples") for label, run in runs.items()}


def _count_examples(run: Run) -> float | None:
    settings = flatten_config(run.scenario)
    sizes = [settings.get(key, 1) for key in ("mesh.replicas", "mesh.shards", "accumulate", "workload.batch")]
    return math.prod(sizes) if all(isinstance(size, int) for size in sizes) else None


def _describe_batch(run: Run, batch: float | None, unit: str) -> dict[Condition, dict[str, Any]]:
    quantity = f"{unit} per step"
    if read_mean_batch_size(run) is not None:
        return {BATCH: {quantity: "adaptive"}}
    if batch is None:
        return {}
    # A run that ended early has a warning of its own.
    total = Amount(batch * run.steps["step"][run.final_row]) if run.finished else None
    return {BATCH: {quantity: Amount(batch)}, TOKENS: {f"{unit} in total": total}}


def _describe_layout(run: Run) -> dict[str, Any]:
    """Return the settings that change a run's time but not its method, where they apply to its mesh."""
    settings = flatten_config(run.scenario)
    applies = {
        "mesh.shards": settings.get("mesh.stages", 1) == 1,
        "mesh.sharding": settings.get("mesh.shards", 1) != 1,
        "mesh.reshard_after_forward": settings.get("mesh.shards", 1) != 1,
        "mesh.tensor": True,
        "mesh.experts": True,
        "mesh.one_hop": settings.get("mesh.replicas") == 2,
        "accumulate_sync": settings.get("accumulate", 1) != 1,
        "activation_checkpointing": True,
    }
    # A release that lacked a setting ran without it.
    settings.setdefault("mesh.one_hop", False)
    return {key: settings.get(key) for key in applies if applies[key]}


def _describe_tuning(method: Method, tunings: Sequence[TuningRecord]) -> str:
    """Return how far the search for a method's hyperparameters went, in a study or among its own runs."""
    label = method.runs[0].scenario.get("label")
    records = [tuned for tuning in tunings for name, tuned in tuning.data.methods.items() if name == label]
    searched = [tuned for tuned in records if len(tuned.trials) > 1]
    if not searched and len(method.settings) == 1:
        return "none"
    is_open = method.grid_edges or not all(all(tuned.bracketed.values()) for tuned in searched)
    return "up to the edge of the grid" if is_open else "complete"
