"""Early stopping of tuning trials that diverge while their loss is still finite.

A trial stops once its training loss has stayed above the first step's loss for a fifth of all steps. The gap to the
first loss must exceed half the range of the losses in that stretch, because a slowly learning run may have had an easy
first batch. No other trial stops early: intermediate losses predict final ones poorly, since high learning rates look
bad until they decay.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from simdist._src.base.errors import Diverged
from simdist._src.runs.observers import RunObserver
from simdist._src.runs.progress import Progress
from simdist._src.runs.scenario import Scenario

#: Patience as a fraction of the run's steps, and the minimum patience in steps.
PATIENCE, MIN_PATIENCE_STEPS = 0.2, 5


class DivergenceStopper:
    """A progress observer that stops a diverging run and forwards all updates to another observer.

    Implements :class:`simdist._src.runs.sweep.runner.EarlyStoppingRule`.
    """

    def __init__(self, scenario: Scenario, progress: bool | RunObserver) -> None:
        silent = Progress(scenario.name, scenario.steps, visible=False)
        self._watch: RunObserver = silent if isinstance(progress, bool) else progress
        self._patience = max(MIN_PATIENCE_STEPS, PATIENCE * scenario.steps)
        self._first: float | None = None
        self._since = 0
        self._above: list[float] = []

    def show(self, row: Mapping[str, Any]) -> None:
        """Process one row of ``steps.parquet``.

        Raises:
            Diverged: if the run meets the stopping criterion.
        """
        self._watch.show(row)
        loss, step = row.get("train_loss"), row["step"]
        if self._first is None:
            # A resumed run starts after step 1, so its first loss is unknown and it is never stopped.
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

    def log(self, news: str) -> None:
        """Forward a status message to the wrapped observer."""
        self._watch.log(news)
