"""``simdist compare A B``: in what two runs differ, from what their folders hold. Nothing is imported or run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console

from simdist.compat.numerics import infer_revision
from simdist.errors import InputError
from simdist.results.compare.warnings import describe_revisions
from simdist.results.config_diff import differing
from simdist.results.io.run_reader import Run, align_runs, read_retimed_run, read_run
from simdist.results.summary_tables.sweep import varied_tables
from simdist.units import format_size, format_time

#: rows of the table of numbers: key of ``summary.json``, title, how a value is written
NUMBERS: Sequence[tuple[str, str, Callable[[float], str]]] = (
    ("final_val_loss", "validation loss", "{:.4f}".format),
    ("final_train_loss", "train loss", "{:.4f}".format),
    ("steps", "steps", "{:,}".format),
    ("workers", "workers", "{:,}".format),
    ("simulated_seconds", "simulated time", format_time),
    ("compute_seconds_per_step", "a step: computing", format_time),
    ("exposed_comm_seconds_per_step", "a step: exposed traffic", format_time),
    ("hidden_comm_seconds_per_step", "a step: hidden traffic", format_time),
    ("wall_seconds", "wall time", format_time),
    ("bottleneck_bytes_per_step", "slow-link bytes per step", format_size),
    ("sent_bytes_total", "sent, all workers", format_size),
    ("sent_bytes_per_worker_per_step", "sent, per worker and step", format_size),
)
#: what says by itself whether two runs are one, with where it stands
HASHES = (("parameters", "params_sha256"), ("ledger", "ledger_sha256"), ("data", "data_sha256"))
#: of ``environment.json``: what last bits depend on, besides the code
MACHINE = ("versions", "arithmetic")


def compare_command(one: Path, other: Path, names: tuple[str, str]) -> dict[str, Any]:
    """Print in what two runs differ, and return the same as plain data.

    Args:
        one, other: run folders, or folders of re-timings inside one.
        names: what they are called on the command line.

    Raises:
        InputError: for a folder that is no run with results.
    """
    first, second = align_runs([replace(_read(one), label="A"), replace(_read(other), label="B")])
    notices = describe_revisions([first, second])
    settings = differing(first.scenario, second.scenario)
    numbers = {key: (first.summary.get(key), second.summary.get(key)) for key, _, _ in NUMBERS}
    numbers["bottleneck_bytes_per_step"] = first.bottleneck_bytes_per_step, second.bottleneck_bytes_per_step
    purposes = dict.fromkeys([*first.bytes_by_purpose, *second.bytes_by_purpose])
    sent = {key: (first.bytes_by_purpose.get(key, 0.0), second.bytes_by_purpose.get(key, 0.0)) for key in purposes}
    hashes = {title: (_hash(first, key), _hash(second, key)) for title, key in HASHES}
    machines = {key: pair for part in MACHINE for key, pair in _machine(part, first, second).items()}
    parted = _parted(first, second)

    console = Console()
    for letter, name in zip("AB", names, strict=True):
        print(f"{letter}: {name}")
    for notice in notices:
        print(f"Note: {notice}")
    if settings:
        print("\nSettings that differ")
        texts: list[tuple[dict[str, str], dict[str, str]]] = [
            ({"key": key, "A": _short(a), "B": _short(b)}, {}) for key, (a, b) in settings.items()
        ]
        for table in varied_tables(texts, console.width):
            console.print(table)
    else:
        print("\nThe settings are the same.")
    print("\nResults")
    rows = [_row(title, numbers[key], write) for key, title, write in NUMBERS if numbers[key] != (None, None)]
    for (purpose, axis), pair in sent.items():
        rows.append(_row(f"  of it {purpose}{f' over {axis}' if axis else ''}", pair, format_size))
    for table in varied_tables(rows, console.width):
        console.print(table)
    print()
    for title, (a, b) in hashes.items():
        if a is not None and b is not None:
            print(f"{title}: {'the same' if a == b else 'differ'} ({a[:12]}{'' if a == b else f', {b[:12]}'})")
    print(_said(parted, first, second))
    for key, (a, b) in machines.items():
        print(f"computed with another {key}: {a} and {b}")
    return {
        "a": names[0],
        "b": names[1],
        "settings": {key: list(pair) for key, pair in settings.items()},
        "numbers": {key: list(pair) for key, pair in numbers.items()},
        "sent_bytes_per_worker_per_step": [
            {"purpose": purpose, "axis": axis, "a": a, "b": b} for (purpose, axis), (a, b) in sent.items()
        ],
        "hashes": {title: {"a": a, "b": b, "same": a == b} for title, (a, b) in hashes.items()},
        "losses_differ_from_step": parted,
        "numerics_revisions": [infer_revision(run.training_environment) for run in (first, second)],
        "notices": notices,
        "machine": {key: list(pair) for key, pair in machines.items()},
    }


def _read(folder: Path) -> Run:
    """Read a run, or one of its re-timings as the run that it would have been there."""
    if (folder / "network.yaml").is_file() and (folder.parents[1] / "scenario.yaml").is_file():
        return read_retimed_run(read_run(folder.parents[1]), folder)
    if not (folder / "scenario.yaml").is_file():
        below = sorted(path.parent.name for path in folder.glob("[!.]*/scenario.yaml"))
        instead = f"one of the runs in it, such as {str(folder / below[0])!r}" if below else "one that simdist wrote"
        raise InputError(f"got {str(folder)!r}, which is no run folder; expected {instead}")
    return read_run(folder)


def _hash(run: Run, key: str) -> str | None:
    found = run.summary.get(key) or run.environment.get(key)
    return None if found is None else str(found)


def _machine(part: str, first: Run, second: Run) -> dict[str, tuple[Any, Any]]:
    """Return what differs of a part of ``environment.json`` that both have noted."""
    a, b = first.environment.get(part) or {}, second.environment.get(part) or {}
    return {key: pair for key, pair in differing(a, b).items() if None not in pair}


def _parted(first: Run, second: Run) -> int | None:
    """Return the first step whose training losses differ, None where no common step does."""
    a, b = first.steps["train_loss"], second.steps["train_loss"]
    common = min(len(a), len(b))
    apart = np.flatnonzero((a[:common] != b[:common]) & ~(np.isnan(a[:common]) & np.isnan(b[:common])))
    return int(first.steps["step"][apart[0]]) if len(apart) else None


def _said(parted: int | None, first: Run, second: Run) -> str:
    if parted is None:
        return "training losses: the same in every step that both have"
    place = int(np.searchsorted(first.steps["step"], parted))
    a, b = first.steps["train_loss"][place], second.steps["train_loss"][place]
    before = "from the first step on" if place == 0 else f"the same up to step {parted - 1}, then"
    return f"training losses: {before} {a:.9g} and {b:.9g}"


def _row(title: str, pair: tuple[Any, Any], write: Callable[[Any], str]) -> tuple[dict[str, str], dict[str, str]]:
    texts = ["-" if value is None else write(value) for value in pair]
    both = None not in pair
    # a loss has no zero to count from
    change = f"{pair[1] - pair[0]:+.4f}" if both and title.endswith("loss") else _change(*pair)
    return {"": title}, {"A": texts[0], "B": texts[1], "B against A": change}


def _change(a: float | None, b: float | None) -> str:
    """Write how much larger the second is.

    >>> _change(2.0, 2.5), _change(2.0, 2.0), _change(0, 1), _change(1.0, 30.0)
    ('+25 %', '=', '', 'x 30')
    """
    if a is None or b is None:
        return ""
    if math.isclose(a, b, rel_tol=1e-9):  # seconds of another network are added up in another order
        return "="
    if a <= 0 or b < 0 or not math.isfinite(b / a):
        return ""
    return f"x {b / a:.3g}" if b / a > 3 else f"{100 * (b / a - 1):+.3g} %"


def _short(value: Any) -> str:
    return "-" if value is None else str(value)
