"""Terminal progress for several runs: finished runs, the current run, and the estimated time remaining."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, ProgressColumn, Task, TextColumn
from rich.table import Column
from rich.text import Text

from simdist._src.base.machine.terminal import wrap
from simdist._src.runs.observers import RunObserver, SweepObserver

#: Without bars, brief output reports progress after this many runs.
_RUNS_PER_LINE = 10


class SweepProgress(SweepObserver):
    """Print progress lines to stdout, with live bars on stderr if it is a terminal.

    Args:
        visible: whether to show the bars. Lines are always printed.
        apart: whether to print lines to stderr, reserving stdout for results.
        brief: whether to replace the line for each run with an occasional count.
    """

    def __init__(self, visible: bool = True, *, apart: bool = False, brief: bool = False) -> None:
        self._brief = brief
        console = Console(stderr=True)
        self._bars = Progress(
            TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True, max_width=32)),
            BarColumn(),
            TextColumn("{task.fields[note]}"),
            _TimeLeft(),
            console=console,
            transient=True,
            disable=not (visible and console.is_terminal),
            # Piped lines must not be redirected to the terminal.
            redirect_stdout=sys.stdout.isatty(),
        )
        self._all = self._bars.add_task("", total=0, note="", whole=True, visible=False, most=0)
        self._one = self._bars.add_task("", total=1, note="", whole=False, visible=False)
        super().__init__(
            # Flush so that a log file shows each line as it happens.
            lambda line: print(
                wrap(line, "  ") if brief else line, file=sys.stderr if apart else sys.stdout, flush=True
            ),
            lambda news: print(wrap(f"simdist: {news}", "  "), file=sys.stderr),
        )

    def restart(self, *, open_end: bool = False) -> None:
        super().restart(open_end=open_end)
        self._steps = self._known = 0  # steps of finished runs, and of all announced runs
        self._later = (0, 0)
        self._bars.reset(self._all, total=0, visible=False)

    def expect(self, runs: int, steps: int) -> None:
        super().expect(runs, steps)
        self._known += steps
        least, most = (self._known + later for later in self._later)
        self._bars.update(self._all, total=least, most=most, visible=True, description=f"{self._counted} runs")

    def set_future_steps(self, least: int, most: int) -> None:
        self._later = (least, most)

    def set_phase(self, what: str) -> None:
        self._bars.update(self._all, note=what, refresh=True)

    def begin(self, name: str, steps: int) -> RunObserver:
        self._bars.reset(self._one, total=steps, description=name, visible=True, note="", whole=False)
        return super().begin(name, steps)

    def step(self, name: str, row: Mapping[str, Any]) -> None:
        loss = row.get("train_loss")
        note = f"{row['step']}/{self._bars.tasks[self._one].total:.0f}" + ("" if loss is None else f"  loss {loss:.3f}")
        self._bars.update(self._one, completed=row["step"], note=note)
        self._bars.update(self._all, completed=self._steps + row["step"])

    def end(self, name: str, steps: int, told: str) -> None:
        if self._brief:
            self._ended += 1
            if steps and self._bars.disable and self._ended % _RUNS_PER_LINE == 0:
                self.print_line(f"{self._counted} runs finished")
        else:
            super().end(name, steps, told)
        self._steps += steps
        self._bars.update(self._one, visible=False)
        self._bars.update(self._all, completed=self._steps, description=f"{self._counted} runs")

    def __enter__(self) -> SweepProgress:
        self._bars.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bars.stop()


class _TimeLeft(ProgressColumn):
    """Remaining wall time, extrapolated from the training steps so far. Re-simulation on other networks is excluded."""

    max_refresh = 0.5

    def render(self, task: Task) -> Text:
        if not task.fields["whole"] or not task.completed or not task.elapsed:
            return Text()
        totals = (task.total or 0, task.fields["most"])
        least, most = (format_time_left(task.elapsed * (steps / task.completed - 1)) for steps in totals)
        return Text(f"about {least} left" if least == most else f"about {least} to {most} left")


def format_time_left(seconds: float) -> str:
    """Format a duration in at most two units.

    >>> format_time_left(8), format_time_left(75), format_time_left(7500)
    ('8 s', '1 min 15 s', '2 h 5 min')
    """
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    minutes, rest = divmod(whole, 60)
    return f"{minutes} min {rest} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"
