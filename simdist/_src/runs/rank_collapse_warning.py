"""A warning for when a low-rank optimizer's updates keep having a much lower matrix rank than was configured."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from simdist._src.worker.program.rank_collapse import RANK_LOSS

#: Consecutive updates of one matrix after which a loss of rank counts as persistent.
PATIENCE = 5


class RankMonitor:
    """Detects rank collapse in a low-rank optimizer, and calls ``warn(message)`` once per run.

    Collapse means that ``PATIENCE`` consecutive updates of one weight have less than half the configured matrix rank.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._warned = False
        #: Matrix name -> first and last step of its current streak.
        self._streaks: dict[str, tuple[int, int]] = {}

    def consume_reports(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Check one step's optimizer diagnostics for rank-deficient updates, and return the ``rows`` to log.

        Rows that report such an update are meant only for this monitor, so they are dropped.
        """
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
