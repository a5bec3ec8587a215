"""Brings the numbers of a run to trackers while it goes on, or of one that has ended all at once.

A tool may be slow, full or gone. So it is spoken to from a thread of its own: the run never waits for it before its
end, and never ends by it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

from simdist.credentials import redact, redact_data
from simdist.tracking.tracker import About, Tracker, about, numbers_of

#: seconds without any progress after which a tool is not waited for any more
PATIENCE = 60.0

#: takes the name of a tool that failed, and why
Failed = Callable[[str, str], None]


class Following:
    """Brings one run to trackers, as a context: leaving it waits until they have everything.

    Args:
        chosen: by their names; none: nothing is done.
        run: says what they are told before the first step.
        failed: hears once of each tool that failed; nothing more is brought there.
    """

    def __init__(self, chosen: Mapping[str, type[Tracker]], run: Callable[[], About], failed: Failed) -> None:
        self._trackers = {name: tracker() for name, tracker in chosen.items()}
        self._run = run
        self._failed = failed
        self._shown = 0
        self._jobs: SimpleQueue[Callable[[Tracker], None] | None] = SimpleQueue()
        self._thread = Thread(target=self._work, name="simdist-tracking", daemon=True)

    def show(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Take all rows of ``steps.parquet`` so far: those that are new are brought.

        A run that goes on from a checkpoint shows the steps before it, too, or some a second time, with the same
        values.
        """
        if not self._trackers or len(rows) <= self._shown:
            return
        if not self._shown:
            run = self._run()
            self._jobs.put(lambda tracker: tracker.begin(run))
            self._thread.start()
        for row in rows[self._shown :]:
            self._jobs.put(partial(_log, row=dict(row)))
        self._shown = len(rows)

    def end(self, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, Any]) -> None:
        """Take all rows, and what ``summary.json`` says; a run without a step is not brought anywhere."""
        self.show(rows)
        if self._shown:
            self._jobs.put(lambda tracker: tracker.end(redact_data(summary)))

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            for name, tracker in list(self._trackers.items()):
                try:
                    job(tracker)
                except BaseException as error:  # whatever a tool raises: sys.exit() would end the thread without a word
                    told = redact(str(error)).strip().partition("\n")[0]
                    self._give_up(name, f"{type(error).__name__}: {told}" if told else type(error).__name__)

    def _give_up(self, name: str, why: str) -> None:
        if self._trackers.pop(name, None):  # else it was given up already, as it did not answer
            self._failed(name, why)

    def __enter__(self) -> Following:
        return self

    def __exit__(self, *_: object) -> None:
        self._jobs.put(None)
        while self._thread.is_alive():
            left = self._jobs.qsize()
            self._thread.join(PATIENCE)
            if self._thread.is_alive() and self._jobs.qsize() == left:
                for name in list(self._trackers):
                    self._give_up(name, f"no answer for {PATIENCE:g} s")
                return


#: brings nothing anywhere
NOWHERE = Following({}, partial(about, Path(), {}), lambda name, why: None)


def _log(tracker: Tracker, row: Mapping[str, Any]) -> None:
    tracker.log(row["step"], row["simulated_seconds"], numbers_of(row))
