"""Who hears how runs go: one run step by step, and several that belong together."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol


class Watch(Protocol):
    """Hears how one run goes."""

    def show(self, row: Mapping[str, Any]) -> None:
        """Take the latest row of ``steps.parquet``. What this raises ends the run, which is saved."""

    def tell(self, news: str) -> None:
        """Take a line of news."""


class Board:
    """Hears how several runs go, and says a line of each that has ended; steps are for those who show them live.

    Args:
        say: takes a line on a run that has ended, and on what all of them have in common.
        warn: takes a line of news that a run has; what several say is said once.
    """

    def __init__(
        self, say: Callable[[str], None] = lambda text: None, warn: Callable[[str], None] = lambda text: None
    ) -> None:
        self.say = say
        self._warn = warn
        self._warned: set[str] = set()
        self.restart()

    def restart(self, *, open_end: bool = False) -> None:
        """Count anew; with an open end nobody knows how many runs there will be."""
        self._expected = self._ended = 0
        self._open_end = open_end

    @property
    def _counted(self) -> str:
        return f"{self._ended}" if self._open_end else f"{self._ended}/{self._expected}"

    def expect(self, runs: int, steps: int) -> None:
        """Hear of more runs to come, with so many steps in all."""
        self._expected += runs

    def foresee(self, least: int, most: int) -> None:
        """Hear how many steps will follow those of the runs that are expected next."""

    def phase(self, what: str) -> None:
        """Hear what is waited for before any run goes; empty: that is over."""

    def begin(self, name: str, steps: int) -> Watch:
        """Hear that a run begins in this process, and return who hears how it goes."""
        return _OneOfMany(self, name)

    def step(self, name: str, row: Mapping[str, Any]) -> None:
        """Take the latest row of a run that has begun in this process."""

    def end(self, name: str, steps: int, told: str) -> None:
        """Hear how a run ended, or that there was nothing to do."""
        self._ended += 1
        self.say(f"[{self._counted}] {name}: {told}")

    def news(self, name: str, text: str) -> None:
        """Take a line of news of a run."""
        if text not in self._warned:
            self._warned.add(text)
            self._warn(f"{name}: {text}")


class _OneOfMany:
    """One run on a board."""

    def __init__(self, board: Board, name: str) -> None:
        self._board = board
        self._name = name

    def show(self, row: Mapping[str, Any]) -> None:
        self._board.step(self._name, row)

    def tell(self, news: str) -> None:
        self._board.news(self._name, news)
