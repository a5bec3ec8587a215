"""Progress observers for single runs and for groups of runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from simdist._src.runs.storage.unused_settings import parse_unused_key


class RunObserver(Protocol):
    """An observer of the progress of one run."""

    def show(self, row: Mapping[str, Any]) -> None:
        """Handle the latest row of ``steps.parquet``. Raising an exception saves and ends the run."""

    def log(self, news: str) -> None:
        """Log a message."""


class SweepObserver:
    """An observer of a group of runs that prints one line per finished run. Subclasses add live progress.

    Args:
        print_line: callback that prints a run's result, or a message about the whole group.
        warn: callback that prints a run's warnings. A warning shared by several runs is printed once.
    """

    def __init__(
        self, say: Callable[[str], None] = lambda text: None, warn: Callable[[str], None] = lambda text: None
    ) -> None:
        self.print_line = say
        self._warn = warn
        self._warned: set[str] = set()
        #: Whether the user has been told of options that would save time.
        self.has_speed_hint = False
        self.restart()

    def restart(self, *, open_end: bool = False) -> None:
        """Reset the counts of expected and finished runs. ``open_end`` means that the total is unknown."""
        self._expected = self._ended = 0
        self._open_end = open_end

    @property
    def _counted(self) -> str:
        return f"{self._ended}" if self._open_end else f"{self._ended}/{self._expected}"

    def expect(self, runs: int, steps: int) -> None:
        """Announce ``runs`` more runs with ``steps`` steps in total."""
        self._expected += runs

    def set_future_steps(self, least: int, most: int) -> None:
        """Set the minimum and maximum number of training steps that remain beyond the runs passed to :meth:`expect`."""

    def set_phase(self, what: str) -> None:
        """Show a startup phase, such as starting Ray. An empty string clears it."""

    def begin(self, name: str, steps: int) -> RunObserver:
        """Register a run that starts in this process and return its observer."""
        return _ForwardingObserver(self, name)

    def step(self, name: str, row: Mapping[str, Any]) -> None:
        """Handle the latest ``steps.parquet`` row of a run that executes in this process."""

    def end(self, name: str, steps: int, told: str) -> None:
        """Report that a run has ended or was skipped."""
        self._ended += 1
        self.print_line(f"[{self._counted}] {name}: {told}")

    def show_speed_hint(self, note: str) -> None:
        """Print a note on options that would save time, unless it is empty."""
        if note:
            self.has_speed_hint = True
            self.print_line(note)

    def warn_once(self, name: str, text: str) -> None:
        """Log a message from a run, unless the same message was already logged."""
        if text not in self._warned:
            self._warned.add(text)
            self._warn(f"{name}: {text}")


class _ForwardingObserver:
    """An observer that forwards one run's progress to a :class:`SweepObserver`."""

    def __init__(self, board: SweepObserver, name: str) -> None:
        self._board = board
        self._name = name

    def show(self, row: Mapping[str, Any]) -> None:
        self._board.step(self._name, row)

    def log(self, news: str) -> None:
        if parse_unused_key(news) is None:  # another run may use the setting, so the sweep reports these at its end
            self._board.warn_once(self._name, news)
