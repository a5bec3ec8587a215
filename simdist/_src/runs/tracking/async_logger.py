"""Logging of a run's metrics to experiment trackers from a background thread.

A tracker can be slow or fail. With a separate thread, training never blocks on a tracker before the run ends, and a
tracker failure never stops the run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

from simdist._src.base.url_redaction import redact, redact_data
from simdist._src.runs.tracking.tracker import RunMetadata, Tracker, build_run_metadata, extract_metrics

#: Seconds without progress after which a tracker is abandoned at the end of a run.
PATIENCE = 60.0

#: Callback that receives the name of a failed tracker and the reason.
FailureCallback = Callable[[str, str], None]


class AsyncLogger:
    """A context manager that sends a run's metrics to experiment trackers from a thread, and flushes them on exit.

    Args:
        chosen: tracker classes by name. If empty, nothing is logged.
        run: returns the run's metadata, which the trackers receive before the first step.
        failed: called with (tracker name, reason) once for each tracker that fails, which then receives no more data.
    """

    def __init__(
        self, chosen: Mapping[str, type[Tracker]], run: Callable[[], RunMetadata], failed: FailureCallback
    ) -> None:
        self._trackers = {name: tracker() for name, tracker in chosen.items()}
        self._run = run
        self._failed = failed
        self._logged_rows = 0
        self._jobs: SimpleQueue[Callable[[Tracker], None] | None] = SimpleQueue()
        self._thread = Thread(target=self._work, name="simdist-tracking", daemon=True)

    def log_rows(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Queue per-step metrics for the background thread to send to the experiment trackers.

        ``rows`` holds one dict for every step so far. Those that an earlier call queued are skipped.
        """
        if not self._trackers or len(rows) <= self._logged_rows:
            return
        if not self._logged_rows:
            run = self._run()
            self._jobs.put(lambda tracker: tracker.begin(run))
            self._thread.start()
        for row in rows[self._logged_rows :]:
            self._jobs.put(partial(_log, row=dict(row)))
        self._logged_rows = len(rows)

    def end(self, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, Any]) -> None:
        """Queue the unsent per-step metrics in ``rows`` and the run's final ``summary`` for the experiment trackers."""
        self.log_rows(rows)
        if self._logged_rows:
            self._jobs.put(lambda tracker: tracker.end(redact_data(summary)))

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            for name, tracker in list(self._trackers.items()):
                try:
                    job(tracker)
                except BaseException as error:  # Includes SystemExit, which would end the thread silently.
                    message = redact(str(error)).strip().partition("\n")[0]
                    self._drop_tracker(name, f"{type(error).__name__}: {message}" if message else type(error).__name__)

    def _drop_tracker(self, name: str, why: str) -> None:
        if self._trackers.pop(name, None):  # The tracker may already have been dropped after a timeout.
            self._failed(name, why)

    def __enter__(self) -> AsyncLogger:
        return self

    def __exit__(self, *_: object) -> None:
        self._jobs.put(None)
        while self._thread.is_alive():
            left = self._jobs.qsize()
            self._thread.join(PATIENCE)
            if self._thread.is_alive() and self._jobs.qsize() == left:
                for name in list(self._trackers):
                    self._drop_tracker(name, f"no response for {PATIENCE:g} s")
                return


#: A logger without trackers, which discards everything.
NULL_LOGGER = AsyncLogger({}, partial(build_run_metadata, Path(), {}), lambda name, why: None)


def _log(tracker: Tracker, row: Mapping[str, Any]) -> None:
    tracker.log(row["step"], row["simulated_seconds"], extract_metrics(row))
