"""When a run of the tuning is not worth its time: it has diverged, though its loss is still a number.

Once for a fifth of all its steps every training loss has been clearly above that of the first step, a run ends: by more
than half of what they differ by, as a run that learns slowly may have been lucky in its first batch. Nothing else ends
one early: losses half way say little of those at the end, as high learning rates look bad until they decay.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from simdist.errors import Diverged
from simdist.results.progress import Progress
from simdist.runs.observers import Watch

if TYPE_CHECKING:
    from simdist.scenario import Scenario

#: the share of a run's steps that may go by without a loss below the first one, and the least number of them
PATIENCE, LEAST = 0.2, 5


class StopDiverged:
    """Stands between a run and who hears how it goes; a :class:`simdist.runs.sweep.runner.Rule`."""

    def __init__(self, scenario: Scenario, progress: bool | Watch) -> None:
        silent = Progress(scenario.name, scenario.steps, visible=False)
        self._watch: Watch = silent if isinstance(progress, bool) else progress
        self._patience = max(LEAST, PATIENCE * scenario.steps)
        self._first: float | None = None
        self._since = 0
        self._above: list[float] = []

    def show(self, row: Mapping[str, Any]) -> None:
        """Take a row of ``steps.parquet``.

        Raises:
            Diverged: when the run is over.
        """
        self._watch.show(row)
        loss, step = row.get("train_loss"), row["step"]
        if self._first is None:
            # a run that goes on begins in its middle, where nobody here knows its first loss
            self._first, self._since = loss if step == 1 and loss is not None else math.inf, step
            return
        if loss is None or loss < self._first:
            self._since, self._above = step, []
            return
        self._above.append(loss)
        lowest, highest = min(self._above), max(self._above)
        if step - self._since >= self._patience and lowest - self._first > (highest - lowest) / 2:
            raise Diverged(
                f"train_loss is {loss:.4g} at step {step}, and has not been below the first step's {self._first:.4g} "
                f"since step {self._since}"
            )

    def tell(self, news: str) -> None:
        """Pass on a line of news."""
        self._watch.tell(news)
