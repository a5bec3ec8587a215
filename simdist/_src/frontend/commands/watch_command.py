"""``simdist watch``: monitor runs from another process by polling their folders."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_size, format_time
from simdist._src.runs.storage.live_status import RunStatus, count_expected_runs, read_run_statuses
from simdist._src.runs.sweep.progress import format_time_left

#: Seconds between polls.
POLL_SECONDS = 1.0
#: Seconds without an update after which a run is shown as stalled.
STALL_SECONDS = 30.0
_BARS = "▁▂▃▄▅▆▇█"


def watch_command(path: Path, *, once: bool = False) -> list[dict[str, Any]]:
    """Display the runs at or below a folder until all have ended or Ctrl-C is pressed.

    The folder need not exist yet. If stdout is not a terminal, a single snapshot is printed.

    Args:
        once: whether to print a single snapshot even on a terminal.

    Returns:
        The last observed state of each run, as plain data.

    Raises:
        InputError: if ``path`` is a file, a folder is corrupt, or a single snapshot finds no runs.
    """
    if path.exists() and not path.is_dir():
        raise InputError(f"{path} is a file; expected the folder of a run, a sweep or a study")
    console = Console()
    if once or not console.is_terminal:
        runs = read_run_statuses(path)
        if not runs:
            raise InputError(f"{path} contains no runs yet; expected the folder of a run, a sweep or a study")
        console.print(_view(path, runs, console, len(runs)))
        return [asdict(run) for run in runs]
    runs = []
    with suppress(KeyboardInterrupt), Live(console=console, auto_refresh=False) as live:
        while True:
            runs = read_run_statuses(path)
            live.update(_view(path, runs, console, max(3, console.height - 8)), refresh=True)
            if runs and len(runs) >= count_expected_runs(path, runs) and all(run.ended for run in runs):
                break
            time.sleep(POLL_SECONDS)
    return [asdict(run) for run in runs]


def _view(path: Path, runs: Sequence[RunStatus], console: Console, most: int) -> Group | Text:
    """Render a table of runs, active ones first and limited to ``most`` rows, followed by the overall progress."""
    if not runs:
        return Text(f"Waiting for a run in {path} (Ctrl-C to quit)")
    now, expected_runs = time.time(), count_expected_runs(path, runs)
    order = sorted(runs, key=lambda run: run.ended)
    curve_width = min(24, console.width - 86)
    table = Table(box=None, pad_edge=False)
    table.add_column("run", overflow="fold", ratio=1)
    for title in ("step", "loss", *(["loss curve"] if curve_width > 4 else []), "simulated", "sent", ""):
        table.add_column(title, justify="left" if title in ("loss curve", "") else "right", no_wrap=True)
    for run in order[:most]:
        loss = f"{run.losses[-1]:.4f}" if run.losses else "–"
        line = [render_sparkline(run.losses, curve_width)] if curve_width > 4 else []
        spent = [format_time(run.simulated_seconds), format_size(run.sent_bytes)] if run.step else ["–", "–"]
        step = f"{run.step}/{run.steps}" if run.steps else str(run.step)
        table.add_row(Text(run.name), step, loss, *line, *spent, _status(run, now))
    ended, left = sum(run.ended for run in runs), _estimate_time_left(runs, expected_runs, now)
    total = f"{ended} runs have ended"
    if math.isfinite(expected_runs):
        total = f"{ended} of {max(len(runs), expected_runs):.0f} runs have ended"
    hidden = f"; {len(runs) - most} are not shown" if len(runs) > most else ""
    return Group(table, Text(total + (f", about {format_time_left(left)} left" if left > 0 else "") + hidden))


def _status(run: RunStatus, now: float) -> str:
    if run.ended:
        return run.status
    if run.status == "begins":
        return "starting"
    silent = now - run.heard
    if silent > max(STALL_SECONDS, 3 * run.step_seconds):
        return f"no update for {format_time_left(silent)}"
    return f"{format_time_left(run.seconds_left(now))} left" if run.steps else "running"


def _estimate_time_left(runs: Sequence[RunStatus], expected_runs: float, now: float) -> float:
    """Estimate the remaining wall time of all runs from the pace of the active ones, or return 0 if unknown."""
    active = [run for run in runs if run.status == "runs"]
    if not active or not all(run.steps for run in active) or not math.isfinite(expected_runs):
        return 0.0
    pending = max(0.0, expected_runs - len(runs)) + sum(run.status == "begins" for run in runs)
    run_seconds = sum(run.steps * run.step_seconds for run in active) / len(active)
    return (sum(run.seconds_left(now) for run in active) + pending * run_seconds) / len(active)


def render_sparkline(values: Sequence[float], width: int) -> str:
    """Render values as a sparkline of at most ``width`` characters that always includes the last value.

    >>> render_sparkline([4.0, 3.0, 2.5, 2.0], 8)
    '█▅▃▁'
    """
    shown = values[:: -(-len(values) // width)] if values else []
    if len(shown) < 2:
        return ""
    shown = [*shown[:-1], values[-1]]
    low, high = min(shown), max(shown)
    return "".join(_BARS[round((len(_BARS) - 1) * (value - low) / ((high - low) or 1.0))] for value in shown)
