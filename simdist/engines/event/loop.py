"""The event loop: workers that talk at different times go on in the order of simulated time.

The loop of SimPy and SimGrid: let every worker that is awake go on until it asks for something, hand the descriptors to
the virtual clock, move the clock to the next instant at which a worker can go on, and give that worker its answers.
Real completion order never enters, so results are the same in one process and on any number of Ray actors.

What workers do is written down. So the same loop comes back to where a checkpoint was written, without any worker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from simdist.communication.descriptors import CollectiveOp, SendOp, WaveOps
from simdist.communication.event_log import Reported, Transcript, Turn
from simdist.timing.event.clock import Timeline
from simdist.timing.event.types import Answer, Event, Place, Woken

if TYPE_CHECKING:
    from simdist.engines.event.engine import EventEngine


class Listener(Protocol):
    """Hears what happens, in the order of simulated time."""

    def asked(self, worker: int, step: int, ops: WaveOps) -> None:
        """Hear what a worker asks for in its step ``step``."""

    def over(self, event: Event, step: int) -> None:
        """Hear that something has ended which the first of its workers had asked for in that step."""

    def reported(self, worker: int, report: Reported) -> None:
        """Hear that a worker has just ended a step."""

    def noted(self, worker: int, step: int, row: dict[str, Any]) -> None:
        """Hear of a diagnostic row that a worker has noted, in its step ``step``."""


class EventLoop:
    """Drives one run.

    Args:
        engine: holds the workers.
        transcript: what has been done already; what the workers do from there on is added.
        parcels: what was under way when the transcript ended, by the place of who had sent it.
        hold: called with the simulated time after every move of the clock; a paced run waits here.

    Attributes:
        awake: whose programs can go on, with the answers that they get.
        parcels: handles on what is under way, by the place of who has sent it.
    """

    def __init__(
        self,
        engine: EventEngine,
        timeline: Timeline,
        listener: Listener,
        transcript: Transcript,
        parcels: Mapping[Place, Any] | None = None,
        hold: Callable[[float], None] | None = None,
    ) -> None:
        self._engine = engine
        self._timeline = timeline
        self._listener = listener
        self._transcript = transcript
        self._before = dict(parcels or {})
        self._hold = hold
        workers = len(transcript.asked)
        self._turns = [0] * workers
        self._steps = [1] * workers
        self._served: Counter[Place] = Counter()
        self.parcels: dict[Place, Any] = {}
        self.awake: dict[int, tuple[Answer, ...] | None] = dict.fromkeys(range(workers))

    @property
    def replaying(self) -> bool:
        """Whether somebody who is awake has done before what comes next."""
        return any(self._transcript.turn(worker, self._turns[worker]) is not None for worker in self.awake)

    def run(self) -> None:
        """Go on until all programs have ended."""
        while self.awake:
            self.turn()

    def turn(self) -> None:
        """Let all who are awake go on, and move the clock to where somebody can.

        Raises:
            DeadlockError: when workers wait for each other for ever.
        """
        for worker, turn in self._next_turns().items():
            for report in turn.reports:
                self._steps[worker] = report[0] + 1
                self._listener.reported(worker, report)
            if turn.ops is not None:
                self._listener.asked(worker, self._steps[worker], turn.ops)
                self._timeline.submit(worker, turn.ops, self._steps[worker])
        self.awake = {one.worker: one.answers for one in advanced(self._timeline, self._listener, self._hold)}

    def _next_turns(self) -> dict[int, Turn]:
        """Return what everybody who is awake does next."""
        turns, live = {}, {}
        for worker, answers in self.awake.items():
            turn = self._transcript.turn(worker, self._turns[worker])
            if turn is None:
                live[worker] = None if answers is None else tuple(map(self._delivery, answers))
            else:
                turns[worker] = turn
                place = Place(worker, self._turns[worker], 0)
                parcels = [self._before.get(place._replace(item=item)) for item in range(len(turn.ops or ()))]
                self._keep(worker, turn, parcels)
            self._release(answers)
        for one in self._engine.resume(live) if live else ():
            for row in one.observed:
                self._listener.noted(one.worker, self._steps[one.worker], row)
            turns[one.worker] = turn = Turn(one.reports, one.ops)
            self._transcript.add(one.worker, turn)
            self._keep(one.worker, turn, one.parcels)
        return dict(sorted(turns.items()))

    # -- what travels -------------------------------------------------------------------------------------------------

    def _keep(self, worker: int, turn: Turn, parcels: Any) -> None:
        """Keep what a worker hands in until whoever gets it has it."""
        for item, op in enumerate(turn.ops or ()):
            if isinstance(op, (CollectiveOp, SendOp)):
                self.parcels[Place(worker, self._turns[worker], item)] = parcels[item]
        self._turns[worker] += 1

    def _delivery(self, answer: Answer) -> Any:
        from simdist.engines.event.block import Mail, Meeting  # not before there are workers: they bring torch

        if isinstance(answer, Place):
            return Mail(answer.worker, self.parcels[answer])
        if answer is None or answer.kind != "collective":
            return None
        assert isinstance(answer.op, CollectiveOp)
        parcels = tuple(self.parcels[place] for place in answer.places)
        return Meeting(answer.op.axis, answer.turn, parcels, answer.members, answer.step)

    def _release(self, answers: tuple[Answer, ...] | None) -> None:
        """Drop what everybody has who gets it: a message's one receiver, or all members of a collective."""
        for answer in answers or ():
            if isinstance(answer, Place):
                del self.parcels[answer]
            elif answer is not None and answer.kind == "collective":
                first = answer.places[0]
                self._served[first] += 1
                if self._served[first] == len(answer.places):
                    del self._served[first]
                    for place in answer.places:
                        del self.parcels[place]


def advanced(timeline: Timeline, listener: Listener, hold: Callable[[float], None] | None) -> list[Woken]:
    """Move the clock to where somebody can go on, tell what has ended until then, and return who wakes."""
    try:
        return timeline.advance()
    finally:  # of a deadlock, too, what has been delivered until then is part of the record
        if hold is not None:
            hold(timeline.now)
        for event in timeline.take():
            listener.over(event, event.step)
