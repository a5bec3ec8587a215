"""Timing simulation for programs whose results do not depend on time, by replaying each worker's logged steps.

A whole step is known before it is simulated, so its requests can overlap, and measured compute times and stragglers
apply per step as in a synchronous run. The same loop serves training runs, dry-run estimates and re-simulation of a
recorded run under another network.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from simdist._src.base.errors import DeadlockError
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.types import DIAGNOSTIC
from simdist._src.engines.event.loop import EventListener, advance_timeline


class StepListener(EventListener, Protocol):
    """An :class:`EventListener` that is also notified when a worker's program finishes."""

    def on_worker_finished(self, worker: int) -> None:
        """Handle the end of ``worker``'s program."""


class StepReplay:
    """A replay of the workers' logged operations on the simulated clock. The log may grow during the replay.

    Collectives that serve only diagnostics are skipped.

    Args:
        hold: Called with the simulated time after every clock advance. A run slowed to real time sleeps in this
            callback.
    """

    def __init__(
        self,
        timeline: EventClock,
        listener: StepListener,
        transcript: EventLog,
        hold: Callable[[float], None] | None = None,
    ) -> None:
        self._timeline = timeline
        self._listener = listener
        self._transcript = transcript
        self._hold = hold
        self._awake = list(range(len(transcript.wave_indices)))
        self._turns = [0] * len(self._awake)
        self._steps = [1] * len(self._awake)
        self._cut_off = False
        #: The log's waves without their diagnostics.
        self._waves: list[WaveOps] = []

    def run(self, complete: bool = False, until: Callable[[], bool] = lambda: False) -> None:
        """Replay until all programs have finished or the log is exhausted.

        Args:
            complete: Whether the log will not grow, so that its incomplete steps are replayed as well.
            until: Returns whether to stop early.

        Raises:
            DeadlockError: If the workers are deadlocked.
        """
        self._cut_off |= complete
        while not until() and self.turn():
            pass

    def run_incomplete_steps(self) -> None:
        """Replay incomplete steps as well, so that the preceding steps of an aborted run get their times."""
        with suppress(DeadlockError):  # The other workers wait for the one that failed.
            self.run(complete=True)

    def turn(self) -> bool:
        """Submit the next step of each ready worker and advance the clock. Return False if there is none to replay yet.

        Raises:
            DeadlockError: If the workers are deadlocked.
        """
        if not self._awake or not (self._cut_off or all(map(self._step_is_logged, self._awake))):
            return False
        still_ready = list(filter(self._resume, self._awake))
        self._awake = still_ready or [
            woken.worker for woken in advance_timeline(self._timeline, self._listener, self._hold)
        ]
        if not self._awake:  # Send messages that were never received, so that their bytes count with every library.
            self._timeline.release()
            advance_timeline(self._timeline, self._listener, self._hold)
        return True

    def _resume(self, worker: int) -> bool:
        """Submit a worker's next step, and return whether it takes no time."""
        reports = self._transcript.reports[worker].get(self._turns[worker], [])
        waves = self._take_step(worker)
        for report in reports:
            self._steps[worker] = report[0] + 1
            self._listener.on_report(worker, report)
        if waves:
            self._submit(worker, waves)
        elif self._turns[worker] in self._transcript.reports[worker]:
            return True
        elif worker in self._transcript.ended:
            self._listener.on_worker_finished(worker)
        return False

    def _submit(self, worker: int, waves: StepOps) -> None:
        for wave in waves:
            self._listener.on_requests(worker, self._steps[worker], wave)
        self._timeline.submit_step(worker, waves, self._steps[worker])

    def _step_is_logged(self, worker: int) -> bool:
        """Return whether the log contains all of the worker's next step."""
        last = next(reversed(self._transcript.reports[worker]), 0)
        return last > self._turns[worker] or worker in self._transcript.ended

    def _take_step(self, worker: int) -> StepOps:
        """Return the requests of a worker's next logged step, and move its position in the log to that step's end."""
        asked = self._transcript.wave_indices[worker]
        reports = self._transcript.reports[worker]
        first = self._turns[worker]
        end = next(filter(reports.__contains__, range(first + 1, len(asked) + 1)), len(asked) + 1)
        self._waves += map(drop_diagnostics, self._transcript.waves[len(self._waves) :])
        waves = map(self._waves.__getitem__, asked[first:end])
        self._turns[worker] = end
        return tuple(filter(None, waves))


def drop_diagnostics(wave: WaveOps) -> WaveOps:
    """Return a wave without the collectives that serve only diagnostics."""
    return tuple(op for op in wave if not (isinstance(op, CollectiveOp) and op.purpose == DIAGNOSTIC))
