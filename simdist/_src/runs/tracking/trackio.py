"""Trackio integration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from simdist._src.runs.tracking.tracker import PROJECT, RunMetadata, Tracker, trackers


@trackers.register("trackio")
class Trackio(Tracker):
    """Trackio: logs to its local store, or to TRACKIO_SPACE_ID or TRACKIO_SERVER_URL."""

    package: ClassVar[str] = "trackio"

    def begin(self, run: RunMetadata) -> None:
        import trackio

        # This machine's system metrics do not describe the emulated workers.
        options = {"auto_log_cpu": False, "auto_log_gpu": False, "embed": False}
        self._run = trackio.init(PROJECT, run.name, run.group or None, config=dict(run.scenario), **options)
        self._last = 0

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        self._last = step
        self._run.log(dict(numbers), step=step)

    def end(self, summary: Mapping[str, Any]) -> None:
        # Trackio has no run summary, so log it with the last step.
        final = {f"summary/{key}": value for key, value in summary.items() if isinstance(value, int | float | str)}
        self._run.log(final, step=self._last)
        self._run.finish()
