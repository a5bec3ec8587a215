"""The terminal progress bar and final summary of a run."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bar
from rich.table import Column, Table
from rich.text import Text

from simdist._src.base.settings.units import (
    SECONDS_PER_DAY,
    format_count,
    format_days,
    format_epochs,
    format_size,
    format_time,
)
from simdist._src.clock.communication.ledger import describe_padding_share
from simdist._src.runs.storage.step_columns import DETECTION_COLUMNS, is_metric_column
from simdist._src.runs.storage.taken_buckets import describe_buckets

LOADING = "loading the model and data"


class _PacedBar(Bar):
    """A bar of one task with a second line, until the task is finished, for its rate and remaining time."""

    #: The size of a step's batch, and its unit.
    batch: tuple[float, str] = 1, "steps"

    def get_renderables(self) -> Iterable[RenderableType]:
        yield from super().get_renderables()
        for task in self.tasks:
            if task.speed and task.time_remaining and not task.stop_time:
                size, unit = self.batch
                left = format_days(task.time_remaining / SECONDS_PER_DAY)
                yield Text(f"trains {format_count(size * task.speed)} {unit}/s, {left} left")


class Progress:
    """A progress bar that shows the step, loss, simulated time and bytes sent, and the rate and remaining wall time.

    Args:
        visible: whether to draw the bar.
        starting: status text shown until the first step completes.
    """

    def __init__(self, title: str, steps: int, visible: bool, starting: str = LOADING) -> None:
        self.visible = visible
        # in notebooks, rich can draw live output only through ipywidgets
        self._cell = _CellLine() if visible and Console().is_jupyter else None
        self._bar = _PacedBar(
            TextColumn("{task.description}", "bold", markup=False, table_column=Column(no_wrap=True, max_width=16)),
            BarColumn(),
            MofNCompleteColumn(table_column=Column(no_wrap=True)),
            TextColumn("{task.fields[note]}"),
            TimeElapsedColumn(Column(no_wrap=True)),
            console=Console(stderr=True, force_jupyter=False),
            speed_estimate_period=600,  # long enough to include validations, checkpoints and slow steps
            disable=self._cell is not None or not visible,
        )
        self._task = self._bar.add_task(title, total=steps, note=starting)

    def set_batch(self, size: float, unit: str) -> None:
        """Set the number of tokens or other ``unit`` in a step, in which the rate is shown."""
        self._bar.batch = size, unit

    def show(self, row: Mapping[str, Any]) -> None:
        """Update the bar with the step number, training loss, simulated time and bytes sent in the metrics ``row``."""
        loss = "" if row.get("train_loss") is None else f"loss {row['train_loss']:.3f}"
        note = f"{loss}  simulated {format_time(row['simulated_seconds'])}  sent {format_size(row['sent_bytes_total'])}"
        self._bar.update(self._task, completed=row["step"], note=note)
        if self._cell is not None:
            self._cell.show(self._bar)

    def log(self, message: str) -> None:
        """Print a message to stderr, above the bar if it is visible."""
        if self._cell is not None:
            self._cell.write(f"simdist: {message}", ends=True)
            return
        self._bar.console.print(f"simdist: {message}", markup=False, highlight=False, soft_wrap=True)

    def __enter__(self) -> Progress:
        self._bar.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop_task(self._task)
        self._bar.stop()
        if self._cell is not None:
            self._cell.show(self._bar, ends=True)


@contextmanager
def show_loading(visible: bool) -> Iterator[None]:
    """Context manager that shows a loading message and the elapsed time, if ``visible`` and stderr is a terminal."""
    console = Console(stderr=True, force_jupyter=False)
    if not (visible and console.is_terminal):
        yield
        return
    with Bar(TextColumn(LOADING), TimeElapsedColumn(), console=console, transient=True, redirect_stdout=False) as bar:
        bar.add_task("")
        yield


class _CellLine:
    """A progress bar for notebooks: one line of cell output, overwritten a few times per second."""

    _MIN_INTERVAL = 0.2

    def __init__(self) -> None:
        self._console = Console(force_jupyter=False, force_terminal=False, color_system=None, width=110)
        self._next_draw = -math.inf
        self._width = self._console.width

    def show(self, bar: Bar, ends: bool = False) -> None:
        """Redraw ``bar``, at most every ``_MIN_INTERVAL`` seconds. ``ends`` forces a final draw and ends the line."""
        if ends or bar.get_time() > self._next_draw:
            self._next_draw = bar.get_time() + self._MIN_INTERVAL
            with self._console.capture() as text:
                self._console.print(bar.get_renderable())
            self.write("  ".join(map(str.strip, text.get().splitlines())), ends=ends)

    def write(self, text: str, ends: bool) -> None:
        """Overwrite the current stderr line with ``text``, and move to a new line if ``ends`` is set."""
        print(f"\r{text:<{self._width}}", end="\n" if ends else "", file=sys.stderr, flush=True)
        self._width = max(self._console.width, 0 if ends else len(text))


def print_summary(folder: Path, summary: Mapping[str, Any], free: bool = False, stages: int = 1) -> None:
    """Print a table of a run's final losses, times and bytes sent, given its folder and its ``summary.json`` data.

    Args:
        free: whether to add a note that the simulated time leaves out compression work.
        stages: the number of pipeline stages.
    """
    table = Table(title=folder.name, show_header=False, title_justify="left")
    table.add_column(style="bold")
    table.add_column()

    def loss(key: str) -> str:
        if (value := summary.get(key)) is None:
            return "not measured"
        unit = "" if summary["loss_unit"] == "loss" else f" {summary['loss_unit']}"
        return f"{value:.4f}{unit}: {summary[f'{key}_is']}"

    table.add_row("workers, engine", f"{summary['workers']}, {summary['engine']}")
    epochs = f", {format_epochs(summary['epochs'])}" if "epochs" in summary else ""
    table.add_row("steps", f"{summary['steps']}{epochs}")
    table.add_row("train loss", loss("final_train_loss"))
    table.add_row("validation loss", loss("final_val_loss"))
    for key, value in summary.items():
        if is_metric_column(key.removeprefix("final_")) and isinstance(value, float):
            table.add_row(Text(f"validation {key.removeprefix('final_val_')}"), f"{value:.4f}")
    if scores := [f"{name.split('_')[1]} {summary[name]:.1%}" for name in DETECTION_COLUMNS if name in summary]:
        table.add_row("attack detection", ", ".join(scores))
    if (gap := summary.get("spectral_gap")) is not None:
        table.add_row("spectral gap", f"{gap:.3g}")
    if (drift := summary.get("final_replica_drift")) is not None:
        table.add_row("consensus distance", f"{drift:.3g} of the mean parameters' norm")
    if privacy := summary.get("privacy"):
        table.add_row("privacy", _describe_privacy(privacy))
    table.add_row("simulated time", format_time(summary["simulated_seconds"]))
    table.add_row("per step", _split(summary, stages) + ("; compression time excluded" if free else ""))
    if buckets := describe_buckets(summary):
        table.add_row("buckets", f"{buckets}, chosen by overlap.buckets=auto")
    table.add_row("wall time", format_time(summary["wall_seconds"]))
    if "peak_gpu_bytes" in summary:
        rate = f"{format_count(summary['wall_throughput'])} {summary['batch_unit']}/s"
        table.add_row("GPU", f"{rate}, {format_size(summary['peak_gpu_bytes'], 3)} at the peak")
    if (slow := summary.get("bottleneck_bytes_per_step")) is not None:
        table.add_row("slow-link bytes", f"{format_size(slow)} per step, all workers")
    total = summary["sent_bytes_total"]
    per_step = format_size(total / max(1, summary["steps"]))
    table.add_row("total bytes", f"{per_step} per step, all workers ({format_size(total)} in the run)")
    table.add_row("bytes per worker", f"{format_size(summary['sent_bytes_per_worker_per_step'])} per step")
    for note in describe_padding_share(summary):
        table.add_row("padding", note)
    table.add_row("parameters sha256", str(summary["params_sha256"])[:16])
    table.add_row("ledger sha256", str(summary["ledger_sha256"])[:16])
    Console(markup=False, emoji=False).print(table)


def format_epsilon(epsilon: float) -> str:
    """Format a differential privacy epsilon with three decimals, rounded up so that it stays an upper bound.

    >>> format_epsilon(2.2851)
    '2.286'
    """
    return f"{math.ceil(epsilon * 1000) / 1000:.3f}"


def _describe_privacy(privacy: Mapping[str, Any]) -> str:
    if privacy["epsilon"] is None:
        return f"no epsilon, because {privacy['reason']}"
    headline = f"epsilon {format_epsilon(privacy['epsilon'])} at delta {privacy['delta']:g}"
    return "\n- ".join([headline, *privacy["assumptions"]])


def _split(summary: Mapping[str, Any], stages: int = 1) -> str:
    """Return text such as ``compute 5ms, exposed communication 2ms`` for the mean step in a run's ``summary``.

    With more than one pipeline stage (``stages``), the second part is reported as idle time, which includes bubbles.
    """
    busy, exposed, hidden = (summary[f"{kind}_seconds_per_step"] for kind in ("compute", "exposed_comm", "hidden_comm"))
    if busy is None or exposed is None:
        return "not measured"
    # omit the incidental overlap (below 1%) of runs that do not overlap by design
    overlap = f" ({format_time(hidden)} overlapped with communication)" if hidden and hidden >= 0.01 * busy else ""
    if stages > 1:
        idle = (
            f"idle {format_time(exposed)} ({exposed / (busy + exposed or 1.0):.1%}: bubbles and exposed communication)"
        )
        return f"compute {format_time(busy)}{overlap}, {idle}"
    return f"compute {format_time(busy)}{overlap}, exposed communication {format_time(exposed)}"
