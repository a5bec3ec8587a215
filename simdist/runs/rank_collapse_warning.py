"""The warning for low-rank updates that persistently lose most of their rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from simdist.program.rank_collapse import RANK_LOSS

#: Consecutive updates of one matrix after which a loss of rank counts as persistent.
PATIENCE = 5


class RankMonitor:
    """A monitor that warns once if a matrix's low-rank updates keep having far less than the configured rank.

    Optimizers report each such update among their diagnostics, with ``report_rank_loss``.

    Args:
        warn: callback that logs a message.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._warned = False
        #: Matrix name -> first and last step of its current streak.
        self._streaks: dict[str, tuple[int, int]] = {}

    def consume_reports(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return a step's diagnostics without the reports of updates that lost rank, and warn if such loss persists."""
        for row in rows:
            if RANK_LOSS in row and not self._warned:
                self._extend_streak(row["matrix"], row["update"], row["kept"], row["rank"])
        return [row for row in rows if RANK_LOSS not in row]

    def _extend_streak(self, matrix: str, step: int, kept: int, rank: int) -> None:
        first, last = self._streaks.get(matrix, (step, step))
        if step > last + 1:
            first = step
        self._streaks[matrix] = first, step
        if step - first + 1 >= PATIENCE:
            self._warned = True
            self._warn(
                f"warning: updates of {matrix!r} lost most of their rank for {PATIENCE} steps in a row ({kept} of "
                f"{rank} directions left) although its gradient is nonzero. If the gradient has low rank, lower the "
                "rank; otherwise use float32 for dtype, wire.factors and wire.statistics (docs/catalogue.md)."
            )
