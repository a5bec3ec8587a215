"""Curves of final losses, for studies and sweeps that train each method to completion at several token budgets.

The runs of one method and seed are merged into the longest. It keeps a loss only at the last step of each budget, where
loss, time and bytes are those of that budget's own run, so that every comparison reads finished runs only.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from simdist._src.reports.compare.loss_metrics import (
    FINAL_TRAIN_LOSS,
    LossKind,
    Target,
    choose_loss_kind,
    final_loss,
    loss_curve,
    read_paid_seconds,
    sent_per_worker,
    time_to_loss,
)
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.labels import list_labels, quote_label
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column, read_yaml
from simdist._src.runs.storage.step_columns import is_metric_column
from simdist._src.runs.storage.sweep_order import read_optional_yaml

#: scenario keys in which the runs of one method may differ
_FREE_KEYS = ("steps", "seed", "name", "engine", "checkpoint")
_LOSS_COLUMNS: dict[str, LossKind] = {"val_loss": "validation", FINAL_TRAIN_LOSS: "training"}


def get_study_file(run: Run) -> Path:
    """Return the ``study.yaml`` of a run, or of a retiming of it. For a run of no study, the file does not exist."""
    folder = Path(os.path.abspath(run.recorded_path))
    # A user's own study.yaml may lie beside `runs/` or a sweep's folder. A study keeps labeled runs in `runs/`.
    is_plain_sweep = folder.parent.name != "runs" and (folder.parent / "sweep.yaml").is_file()
    is_single = folder.parent.name == "runs" and run.saved.get("label") is None
    return (folder.parent if is_plain_sweep or is_single else folder.parent.parent) / "study.yaml"


def get_budget_file(run: Run) -> Path:
    """Return the file that may give a run's budgets: that of its study, or else that of its sweep."""
    study = get_study_file(run)
    return study if study.is_file() and study.parent != _get_parent(run) else _get_parent(run) / "sweep.yaml"


def _get_parent(run: Run) -> Path:
    return Path(os.path.abspath(run.recorded_path)).parent


def find_unit_budget(run: Run) -> Run | None:
    """Return the part of a merged run, or the run itself, that has the ``steps`` of budget 1, if there is one."""
    return _select_unit_budget(run.budgets or [run], read_optional_yaml(get_budget_file(run)))


def _select_unit_budget(runs: Sequence[Run], definition: Mapping[str, Any]) -> Run | None:
    steps = _get_unit_steps(runs[0], definition)
    return next((run for run in runs if run.scenario.get("steps") == steps), None)


def _get_unit_steps(run: Run, definition: Mapping[str, Any]) -> int:
    own = definition.get("methods", {}).get(run.saved.get("label"), {})
    return int({**definition.get("base", {}), **own, **definition.get("fixed", {})}.get("steps", 0))


def _lacks_budgets(run: Run, definition: Mapping[str, Any]) -> bool:
    """Return whether a merged run lacks a listed budget. Those that its study has added do not make up for one."""
    if definition["budgets"] == "auto":
        return True
    listed = {round(budget * _get_unit_steps(run, definition)) for budget in definition["budgets"]}
    return not listed <= {part.scenario["steps"] for part in run.budgets}


def merge_budgets(runs: Sequence[Run], *, always: bool = False) -> list[Run]:
    """Merge the runs of studies and sweeps with ``budgets`` into one per method and seed; return others unchanged.

    Args:
        always: whether to merge even if no method is present at several budgets.
    """
    read_definition = cache(read_optional_yaml)
    groups: dict[Run | tuple[Path, str], list[Run]] = {}
    for run in runs:
        if read_definition(file := get_budget_file(run)).get("budgets"):
            settings = canonical_json({**run.scenario, **dict.fromkeys(_FREE_KEYS)})
            groups.setdefault((file, settings), []).append(run)
        else:
            groups[run] = [run]
    if not always and all(len({run.scenario.get("steps") for run in group}) == 1 for group in groups.values()):
        return list(runs)
    merged = []
    for key, group in groups.items():
        merged += group if isinstance(key, Run) else _merge_method(group, read_definition(key[0]))
    return merged


def read_study_target(runs: Sequence[Run]) -> float | None:
    """Return the target loss of the studies to which the runs belong, if all runs have the same."""
    read_study = cache(read_optional_yaml)
    targets = set()
    for run in runs:
        study = read_study(get_study_file(run))
        # A user's own study.yaml may lie beside a folder of unrelated runs.
        is_member = isinstance(study.get("methods"), dict) and run.saved.get("label") in study["methods"]
        target = study.get("target") if is_member else None
        if target == "baseline":
            target = _measure_baseline_loss(study, runs)
        targets.add(target if isinstance(target, int | float) else None)
    return targets.pop() if len(targets) == 1 else None


def _measure_baseline_loss(study: Mapping[str, Any], runs: Sequence[Run]) -> float | None:
    """Return the highest final loss of a study's first method at budget 1; None if no seed has finished that."""
    own = [run for run in runs if run.saved.get("label") == next(iter(study["methods"]))]
    units = filter(None, (_select_unit_budget(run.budgets or [run], study) for run in own))
    return max(filter(math.isfinite, (final_loss(run, choose_loss_kind(runs)) for run in units)), default=None)


def _merge_method(runs: Sequence[Run], definition: Mapping[str, Any]) -> list[Run]:
    """Merge each seed's runs over the budgets that every seed finished, since a mean over survivors would be biased."""
    seeds: dict[int, dict[int, Run]] = {}
    for run in runs:
        seeds.setdefault(run.seed, {})[run.scenario["steps"]] = run
    common = set.intersection(
        *({steps for steps, run in by_steps.items() if run.finished} for by_steps in seeds.values())
    )
    merged = [
        _merge_seed([by_steps[steps] for steps in sorted(common) or [min(by_steps)]]) for by_steps in seeds.values()
    ]
    if definition["budgets"] != "auto":
        return merged
    # The search gives slower methods longer budgets, so only at budget 1 have all trained on equally much data.
    return [replace(run, final_budget=_select_unit_budget(run.budgets, definition)) for run in merged]


def _merge_seed(runs: Sequence[Run]) -> Run:
    """Merge runs in ascending order of length, keeping the retimings that all of them have."""
    longest, retimed = runs[-1], []
    tables = [{canonical_json(retimed.conditions): retimed.steps for retimed in run.retimed} for run in runs]
    for retiming in longest.retimed:
        key = canonical_json(retiming.conditions)
        if all(key in table for table in tables):
            retimed.append(replace(retiming, steps=_merge_columns([table[key] for table in tables], longest.finished)))
    steps = _merge_columns([run.steps for run in runs], longest.finished)
    return replace(longest, steps=steps, retimed=tuple(retimed), budgets=tuple(runs))


def _merge_columns(tables: Sequence[StepColumns], finished: bool) -> StepColumns:
    merged = dict(tables[-1])
    for name in ("simulated_seconds", "sent_bytes_total"):
        merged[name] = merge_totals([table[name] for table in tables])
    merged["sent_bytes_per_worker"] = np.diff(merge_totals([*map(sent_per_worker, tables)]), prepend=0.0)
    for name, kind in _LOSS_COLUMNS.items():
        merged[name] = np.full(len(merged["step"]), np.nan)
        for table in tables if finished else ():
            if len(losses := loss_curve(table, kind)[1]):
                merged[name][len(table["step"]) - 1] = losses[-1]
    for name in filter(is_metric_column, tables[-1]):
        merged[name] = np.full(len(merged["step"]), np.nan)
        for table in (table for table in tables if finished and name in table):
            merged[name][len(table["step"]) - 1] = table[name][-1]
    return merged


def merge_totals(columns: Sequence[Column]) -> Column:
    """Return the last and longest cumulative column, with each other column's total in the row at which it ends.

    The values differ where a cooldown changes the communication, as under ``qsr``.

    >>> merge_totals([np.array([1.0, 1.5]), np.array([1.0, 2.0, 3.0])]).tolist()
    [1.0, 1.5, 3.0]
    """
    merged = np.array(columns[-1], dtype=np.float64)
    for column in columns:
        merged[len(column) - 1] = column[-1]
    return merged


def find_best_losses(steps: StepColumns, seconds: Column, kind: LossKind) -> Column:
    """Return the lowest loss that a run reaches within each of ``seconds``; NaN before its first.

    Losses are interpolated linearly between budgets or evaluations, as times to a loss are, and are never extrapolated.
    """
    rows, losses = loss_curve(steps, kind)
    if not len(rows):
        return np.full(len(seconds), np.nan)
    ends = read_paid_seconds(steps, kind)[rows]
    order = np.argsort(ends, kind="stable")
    ends = ends[order]
    losses = losses[order]
    ended = np.searchsorted(ends, seconds, side="right")
    best = np.fmin(np.interp(seconds, ends, losses), np.fmin.accumulate(losses)[ended - 1])
    return np.where(ended > 0, best, np.nan)


def describe_missed_budgets(runs: Sequence[Run], target: Target) -> list[str]:
    """Return a caveat if the largest budget of any merged run ends before the target."""
    ended = [run for run in runs if run.budgets and run.finished and target.exists]
    missed = [run for run in ended if time_to_loss(run.steps, target.loss, target.curve) is None]
    labels = list_labels(dict.fromkeys(str(run.scenario.get("label")) for run in missed))
    advice = "With more tokens they might reach it first; add a larger budget or raise --target."
    return [f"Out of budgets before the target: {labels}. {advice}"] if missed else []


def list_budget_caveats(runs: Sequence[Run]) -> list[str]:
    """Return caveats on how the merged runs among ``runs`` are compared."""
    if not (merged := [run for run in runs if run.budgets]):
        return []
    caveats = []
    if listed := [run for run in merged if run.final_budget is None]:
        caveats.append(
            "Only final losses of finished runs are compared. Values between two budgets are interpolated linearly, "
            "and all budgets use the same hyperparameters."
        )
    planned = {file: read_yaml(file) for file in {*map(get_budget_file, listed)}}
    partial = dict.fromkeys(
        f"{quote_label(str(run.scenario.get('label')))} (up to {run.scenario['steps'] if run.finished else 0:,} steps)"
        for run in listed
        if _lacks_budgets(run, planned[get_budget_file(run)])
    )
    if partial:
        caveats.append(
            f"Some budgets diverged or are missing, and only those that every seed finished count: "
            f"{', '.join(partial)}. Final losses may belong to different budgets."
        )
    if len(merged) < len(runs):
        caveats.append("Runs without budgets are timed on their loss curves, before their schedules end.")
    return caveats
