"""``simdist compare A B``: show the differences between two saved runs, without importing or running user code."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_size, format_time
from simdist._src.frontend.commands.output import format_optional
from simdist._src.reports.compare.loss_metrics import lacks_loss
from simdist._src.reports.compare.timings import mean_step_seconds
from simdist._src.reports.compare.warnings import (
    describe_memory_shortages,
    describe_mesh_changes,
    describe_revisions,
    describe_training_notes,
    explain_one_replica,
)
from simdist._src.reports.summary_tables.sweep import build_sweep_tables
from simdist._src.runs.storage.config_diff import diff_configs
from simdist._src.runs.storage.imported_losses import describe_files
from simdist._src.runs.storage.numerics import get_latest_revision
from simdist._src.runs.storage.run_reader import Run, align_runs, read_retimed_run, read_run
from simdist._src.runs.storage.stored_mesh import BUBBLES_NOTE, has_pipeline

#: Rows of the results table: ``summary.json`` key, title and formatter.
METRIC_ROWS: Sequence[tuple[str, str, Callable[[float], str]]] = (
    ("final_val_loss", "validation loss", "{:.4f}".format),
    ("final_train_loss", "train loss", "{:.4f}".format),
    ("steps", "steps", "{:,}".format),
    ("workers", "workers", "{:,}".format),
    ("simulated_seconds", "simulated time", format_time),
    ("step_seconds", "time per step", format_time),
    ("compute_seconds_per_step", "compute per step", format_time),
    ("exposed_comm_seconds_per_step", "exposed comm per step", format_time),
    ("hidden_comm_seconds_per_step", "hidden comm per step", format_time),
    ("wall_seconds", "wall time", format_time),
    ("bottleneck_bytes_per_step", "slow-link bytes per step", format_size),
    ("sent_bytes_total", "sent, all workers", format_size),
    ("sent_bytes_per_worker_per_step", "sent, per worker and step", format_size),
)
#: Hashes that identify a run's results and inputs: title and key in ``summary.json`` or ``environment.json``.
HASHES = (("parameters", "params_sha256"), ("ledger", "ledger_sha256"), ("data", "data_sha256"))
#: The settings that say what is trained, in a scenario and in a launch.
_SUBJECT_KEYS = ("workload.name", "optimizer.name", "launch.script", "launch.args", "launch.wire.")
#: Sections of ``environment.json`` that can affect floating-point rounding.
ENVIRONMENT_SECTIONS = ("versions", "arithmetic")


def compare_command(one: Path, other: Path, names: tuple[str, str]) -> dict[str, Any]:
    """Print the differences between two runs and return them as plain data.

    Args:
        one, other: run folders, or their subfolders with re-simulations under another network.
        names: the two paths as given on the command line.

    Raises:
        InputError: if a folder is not a run with results.
    """
    first, second = align_runs([replace(_read(one), label="A"), replace(_read(other), label="B")])
    notices = describe_revisions([first, second]) + describe_mesh_changes([first, second])
    if first.scenario.get("optimizer") != second.scenario.get("optimizer"):
        notices += explain_one_replica({"A": first, "B": second})
    notices += describe_training_notes([first, second]) + describe_memory_shortages([first, second])
    notices += [BUBBLES_NOTE] if has_pipeline([first, second]) else []
    notices += [
        f"The times of {run.label} are planned, and its losses were {describe_files([run.summary])}."
        for run in (first, second)
        if run.imported
    ]
    settings = diff_configs(first.scenario, second.scenario)
    if first.launched != second.launched:  # most keys exist on one side only, which says nothing about the other
        settings = {key: pair for key, pair in settings.items() if None not in pair or key.startswith(_SUBJECT_KEYS)}
    summaries = _summarize(first), _summarize(second)
    numbers = {key: (summaries[0].get(key), summaries[1].get(key)) for key, _, _ in METRIC_ROWS}
    if numbers["step_seconds"] == (None, None):  # only launched scripts have it
        del numbers["step_seconds"]
    else:
        numbers["step_seconds"] = mean_step_seconds(first, first.steps), mean_step_seconds(second, second.steps)
    sizes = [run.bytes_by("purpose", "axis", steady=_has_setup(run)) for run in (first, second)]
    sent = {key: (sizes[0].get(key, 0.0), sizes[1].get(key, 0.0)) for key in sizes[0] | sizes[1]}
    hashes = {title: (_hash(first, key), _hash(second, key)) for title, key in HASHES}
    machines = {
        key: pair for part in ENVIRONMENT_SECTIONS for key, pair in _environment_diff(part, first, second).items()
    }
    if _is_external(first, second):  # the parameters and data are unknown, not equal
        hashes = {title: pair for title, pair in hashes.items() if None not in pair}
    first_difference = _first_loss_difference(first, second)

    console = Console()
    for letter, name in zip("AB", names, strict=True):
        print(f"{letter}: {name}")
    for notice in notices:
        print(f"Note: {notice}")
    if settings:
        print("\nSettings that differ")
        texts: list[tuple[dict[str, str], dict[str, str]]] = [
            ({"key": key, "A": format_optional(a), "B": format_optional(b)}, {}) for key, (a, b) in settings.items()
        ]
        console.print(*build_sweep_tables(texts, console.width))
    else:
        print("\nThe settings are the same.")
    print("\nResults")
    measured = {key for key, pair in numbers.items() if pair != (None, None)}
    rows = [_row(title, numbers[key], write) for key, title, write in METRIC_ROWS if key in measured]
    for (purpose, axis), pair in sent.items():
        rows.append(_row(f"  {purpose}{f' over {axis}' if axis else ''}", pair, format_size))
    console.print(*build_sweep_tables(rows, console.width))
    print()
    for title, (a, b) in hashes.items():
        if a is not None and b is not None:
            print(f"{title}: {'identical' if a == b else 'different'} ({a[:12]}{'' if a == b else f', {b[:12]}'})")
    print(_describe_losses(first_difference, first, second))
    for key, (a, b) in machines.items():
        print(f"environments differ in {key}: {a} and {b}")
    return {
        "a": names[0],
        "b": names[1],
        "settings": {key: list(pair) for key, pair in settings.items()},
        "numbers": {key: list(pair) for key, pair in numbers.items()},
        "sent_bytes_per_worker_per_step": [
            {"purpose": purpose, "axis": axis, "a": a, "b": b} for (purpose, axis), (a, b) in sent.items()
        ],
        "hashes": {title: {"a": a, "b": b, "same": a == b} for title, (a, b) in hashes.items()},
        "losses_differ_from_step": first_difference,
        "numerics_revisions": [get_latest_revision(run.training_environment) for run in (first, second)],
        "notices": notices,
        "machine": {key: list(pair) for key, pair in machines.items()},
    }


def _read(folder: Path) -> Run:
    """Read a run folder, or a subfolder with the run's re-simulation under another network."""
    full = Path(os.path.abspath(folder))  # a relative path may not name the run above it
    if (full / "network.yaml").is_file() and (full.parent.parent / "scenario.yaml").is_file():
        return read_retimed_run(read_run(full.parent.parent), full)
    if not (folder / "scenario.yaml").is_file():
        below = sorted(path.parent.name for path in folder.glob("[!.]*/scenario.yaml"))
        instead = (
            f"one of the runs in it, such as {str(folder / below[0])!r}" if below else "a folder that simdist wrote"
        )
        raise InputError(f"got {str(folder)!r}, which is not a run folder; expected {instead}")
    return read_run(folder)


def _has_setup(run: Run) -> bool:
    """Return whether a run's step time leaves out some of its steps, such as a script's first."""
    return run.launched and not run.imported


def _summarize(run: Run) -> dict[str, Any]:
    """Return a run's summary, with all means taken over the steps that give its step time."""
    if not _has_setup(run):
        return {**run.summary, "bottleneck_bytes_per_step": run.bottleneck_bytes_per_step}
    steady = run.steady_steps
    slow = None if (totals := run.cumulative_bottleneck_bytes) is None else steady.average(totals)
    return {**run.summary, **steady.summarize(run.steps), "bottleneck_bytes_per_step": slow}


def _is_external(*runs: Run) -> bool:
    """Return whether any run was trained by the user's own code, in a launch or elsewhere."""
    return any(run.launched or run.imported for run in runs)


def _hash(run: Run, key: str) -> str | None:
    found = run.summary.get(key) or run.environment.get(key)
    return None if found is None else str(found)


def _environment_diff(part: str, first: Run, second: Run) -> dict[str, tuple[Any, Any]]:
    """Return the entries of one ``environment.json`` section that both runs recorded with different values."""
    a, b = first.environment.get(part) or {}, second.environment.get(part) or {}
    return {key: pair for key, pair in diff_configs(a, b).items() if None not in pair}


def _first_loss_difference(first: Run, second: Run) -> int | None:
    """Return the first step at which the training losses differ, or None if all common steps agree."""
    a, b = first.steps["train_loss"], second.steps["train_loss"]
    common = min(len(a), len(b))
    a, b = a[:common], b[:common]
    # The loss may be logged in only some steps.
    skipped = np.isnan(a) | np.isnan(b) if _is_external(first, second) else np.isnan(a) & np.isnan(b)
    unequal = np.flatnonzero((a != b) & ~skipped)
    return int(first.steps["step"][unequal[0]]) if len(unequal) else None


def _describe_losses(first_difference: int | None, first: Run, second: Run) -> str:
    if silent := [run.label for run in (first, second) if lacks_loss(run, "training")]:
        return f"training losses: not recorded in {' and '.join(silent)}"
    steps = [run.steps["step"][~np.isnan(run.steps["train_loss"])] for run in (first, second)]
    common = np.intersect1d(steps[0], steps[1]) if _is_external(first, second) else first.steps["step"]
    if first_difference is None:
        return f"training losses: {'identical in all' if len(common) else 'recorded in no'} common steps"
    index = int(np.searchsorted(first.steps["step"], first_difference))
    a, b = first.steps["train_loss"][index], second.steps["train_loss"][index]
    equal = common[common < first_difference]
    start = "different from the first step:" if index == 0 else f"different from step {first_difference}:"
    before = f"identical up to step {equal[-1]:.0f}, then" if len(equal) else start
    return f"training losses: {before} {a:.9g} and {b:.9g}"


def _row(title: str, pair: tuple[Any, Any], write: Callable[[Any], str]) -> tuple[dict[str, str], dict[str, str]]:
    texts = [format_optional(value, write) for value in pair]
    both = None not in pair
    # Losses have no natural zero, so show a difference instead of a ratio.
    change = f"{pair[1] - pair[0]:+.4f}" if both and title.endswith("loss") else _format_change(*pair)
    return {"": title}, {"A": texts[0], "B": texts[1], "B vs. A": change}


def _format_change(a: float | None, b: float | None) -> str:
    """Format the change from ``a`` to ``b`` as a percentage, or as a factor if it is large.

    >>> _format_change(2.0, 2.5), _format_change(2.0, 2.0), _format_change(0, 1), _format_change(1.0, 30.0)
    ('+25 %', '=', '', 'x 30')
    """
    if a is None or b is None:
        return ""
    if math.isclose(a, b, rel_tol=1e-9):  # Retiming sums the same durations in a different order.
        return "="
    if a <= 0 or b < 0 or not math.isfinite(b / a):
        return ""
    return f"x {b / a:.3g}" if b / a > 3 else f"{100 * (b / a - 1):+.3g} %"
