"""``simdist watch``: how runs get on, from their folders alone, whoever carries them out."""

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

from simdist.errors import InputError
from simdist.results.live_status import Look, expected, look
from simdist.runs.sweep.progress import time_left
from simdist.units import format_size, format_time

#: seconds between two looks
PAUSE = 1.0
#: seconds without news from which on that is said
SILENT = 30.0
_BARS = "▁▂▃▄▅▆▇█"


def watch_command(path: Path, *, once: bool = False) -> list[dict[str, Any]]:
    """Show the runs at or below a folder until all have ended, or Ctrl-C; nothing need be there yet.

    Where standard output is no terminal one look is printed.

    Args:
        once: look once in any case.

    Returns:
        what was seen last of each run, as plain data.

    Raises:
        InputError: for a file, a damaged folder, or nothing to show once.
    """
    if path.exists() and not path.is_dir():
        raise InputError(f"{path} is a file; expected the folder of a run, a sweep or a study")
    console = Console()
    if once or not console.is_terminal:
        runs = look(path)
        if not runs:
            raise InputError(f"{path} holds no run yet; expected the folder of a run, a sweep or a study")
        console.print(_view(path, runs, console, len(runs)))
        return [asdict(run) for run in runs]
    runs = []
    with suppress(KeyboardInterrupt), Live(console=console, auto_refresh=False) as live:
        while True:
            runs = look(path)
            live.update(_view(path, runs, console, max(3, console.height - 8)), refresh=True)
            if runs and len(runs) >= expected(path, runs) and all(run.ended for run in runs):
                break
            time.sleep(PAUSE)
    return [asdict(run) for run in runs]


def _view(path: Path, runs: Sequence[Look], console: Console, most: int) -> Group | Text:
    """Draw the runs under way first, then those that ended last, as many as there is room for."""
    if not runs:
        return Text(f"No run in {path} yet: waiting for one (Ctrl-C ends)")
    now, wanted = time.time(), expected(path, runs)
    order = sorted(runs, key=lambda run: run.ended)
    wide = min(24, console.width - 86)
    table = Table(box=None, pad_edge=False)
    table.add_column("run", overflow="fold", ratio=1)
    for title in ("step", "loss", *(["so far"] if wide > 4 else []), "simulated", "sent", ""):
        table.add_column(title, justify="left" if title in ("so far", "") else "right", no_wrap=True)
    for run in order[:most]:
        loss = f"{run.losses[-1]:.4f}" if run.losses else "–"
        line = [bars(run.losses, wide)] if wide > 4 else []
        spent = [format_time(run.simulated_seconds), format_size(run.sent_bytes)] if run.step else ["–", "–"]
        table.add_row(Text(run.name), f"{run.step}/{run.steps}", loss, *line, *spent, _status(run, now))
    ended, left = sum(run.ended for run in runs), _left(runs, wanted, now)
    total = f"{ended} runs have ended"
    if math.isfinite(wanted):
        total = f"{ended} of {max(len(runs), wanted):.0f} runs have ended"
    hidden = f"; {len(runs) - most} are not shown" if len(runs) > most else ""
    return Group(table, Text(total + (f", about {time_left(left)} left" if left > 0 else "") + hidden))


def _status(run: Look, now: float) -> str:
    if run.ended or run.status == "begins":
        return run.status
    silent = now - run.heard
    if silent > max(SILENT, 3 * run.step_seconds):
        return f"no news for {time_left(silent)}"
    return f"{time_left(run.seconds_left(now))} left"


def _left(runs: Sequence[Look], wanted: float, now: float) -> float:
    """Return the wall time that all runs will take if they go as those under way; 0: not known."""
    going = [run for run in runs if run.status == "runs"]
    if not going or not math.isfinite(wanted):
        return 0.0
    to_come = max(0.0, wanted - len(runs)) + sum(run.status == "begins" for run in runs)
    whole = sum(run.steps * run.step_seconds for run in going) / len(going)
    return (sum(run.seconds_left(now) for run in going) + to_come * whole) / len(going)


def bars(values: Sequence[float], width: int) -> str:
    """Draw numbers as a line of bars from the least to the greatest, the last number always.

    >>> bars([4.0, 3.0, 2.5, 2.0], 8)
    '█▅▃▁'
    """
    shown = values[:: -(-len(values) // width)] if values else []
    if len(shown) < 2:
        return ""
    shown = [*shown[:-1], values[-1]]
    low, high = min(shown), max(shown)
    return "".join(_BARS[round((len(_BARS) - 1) * (value - low) / ((high - low) or 1.0))] for value in shown)
