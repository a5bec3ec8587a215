"""Seconds of programs whose values do not depend on time: what each worker asked for, played step by step.

A whole step is known before it is priced, so its waves may overlap, and measured seconds and stragglers go by the step
as they do in lock step. A run, its re-timing and its plan are all priced by this loop.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Protocol

from simdist.communication.descriptors import CollectiveOp, StepOps, WaveOps
from simdist.communication.event_log import Reported, Transcript
from simdist.engines.event.loop import Listener, advanced
from simdist.errors import DeadlockError
from simdist.timing.event.clock import Timeline
from simdist.timing.event.types import DIAGNOSTIC


class StepListener(Listener, Protocol):
    """Hears of the ends of programs, too."""

    def left(self, worker: int) -> None:
        """Hear that a worker takes no further step."""


class _Next(NamedTuple):
    """The steps that a worker has ended, all that it asks for in the one after, and the turn at which that is over."""

    reports: list[Reported]
    waves: StepOps
    turn: int


class StepReplay:
    """Plays a transcript, without its measurements, as far as it goes; it may grow meanwhile.

    Args:
        hold: called with the simulated time after every move of the clock; a paced run waits here.
    """

    def __init__(
        self,
        timeline: Timeline,
        listener: StepListener,
        transcript: Transcript,
        hold: Callable[[float], None] | None = None,
    ) -> None:
        self._timeline = timeline
        self._listener = listener
        self._transcript = transcript
        self._hold = hold
        self._awake = list(range(len(transcript.asked)))
        self._turns = [0] * len(self._awake)
        self._steps = [1] * len(self._awake)
        self._cut_off = False

    def run(self) -> None:
        """Go on until all programs have ended, or the transcript has."""
        while self.turn():
            pass

    def run_out(self) -> None:
        """Play the steps that were begun, too: the run has ended early, and those before need their times."""
        self._cut_off = True
        with suppress(DeadlockError):  # the others wait for the one that failed
            self.run()

    def turn(self) -> bool:
        """Let all who are awake go on, and move the clock to where somebody can; return False where that is not known.

        Raises:
            DeadlockError: when workers wait for each other for ever.
        """
        if not self._awake or not all(map(self._known, self._awake)):
            return False
        going = []
        for worker in self._awake:
            reports, waves, self._turns[worker] = self._next(worker)
            for report in reports:
                self._steps[worker] = report[0] + 1
                self._listener.reported(worker, report)
            for wave in waves:
                self._listener.asked(worker, self._steps[worker], wave)
            if waves:
                self._timeline.submit_step(worker, waves, self._steps[worker])
            elif self._turns[worker] in self._transcript.reports[worker]:
                going.append(worker)  # a step that takes no time
            elif worker in self._transcript.ended:
                self._listener.left(worker)
        self._awake = going or [one.worker for one in advanced(self._timeline, self._listener, self._hold)]
        if not self._awake:  # what nobody has asked for has its bytes under every library
            self._timeline.release()
            advanced(self._timeline, self._listener, self._hold)
        return True

    def _known(self, worker: int) -> bool:
        """Whether the step that a worker begins is written down to its end."""
        last = next(reversed(self._transcript.reports[worker]), 0)
        return last > self._turns[worker] or worker in self._transcript.ended or self._cut_off

    def _next(self, worker: int) -> _Next:
        asked, reports, first = self._transcript.asked[worker], self._transcript.reports[worker], self._turns[worker]
        end = next((turn for turn in range(first + 1, len(asked) + 1) if turn in reports), len(asked) + 1)
        waves = (_unmeasured(self._transcript.waves[number]) for number in asked[first:end])
        return _Next(reports.get(first, []), tuple(filter(None, waves)), end)


def _unmeasured(wave: WaveOps) -> WaveOps:
    return tuple(op for op in wave if not (isinstance(op, CollectiveOp) and op.purpose == DIAGNOSTIC))
