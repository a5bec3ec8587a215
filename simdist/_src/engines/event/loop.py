"""The discrete-event loop that resumes asynchronous workers in simulated-time order.

As in SimPy and SimGrid, each iteration runs every ready worker until it issues requests, submits those requests to the
virtual clock, and advances the clock to the next time at which a worker can be resumed with its results. Wall-clock
completion order is never used, so results are identical in one process and on any number of Ray actors.

If results do not depend on time, the clock only matches messages and collectives, and computations bypass it. A worker
may then also wait for its gradients, which it logs as an empty wave. Such workers are resumed together once no other
worker can proceed, so the batches depend on the programs alone and are the same after a resume.

All worker actions are logged. Replaying the log brings the loop back to a checkpoint without running any worker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SendOp, SleepOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog, StepMetrics, WorkerTurn
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.types import Event, OpPosition, OpResult, Wakeup

if TYPE_CHECKING:
    from simdist._src.engines.event.engine import EventEngine


class EventListener(Protocol):
    """Callbacks for the events of a run, invoked in simulated-time order."""

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None:
        """Handle the requests that ``worker`` issued in ``step``."""

    def on_completed(self, event: Event, step: int) -> None:
        """Handle a completed operation. ``step`` is the training step of the first worker that issued it."""

    def on_report(self, worker: int, report: StepMetrics) -> None:
        """Handle the metrics of a training step that ``worker`` just completed."""

    def on_diagnostic(self, worker: int, step: int, row: dict[str, Any]) -> None:
        """Handle a diagnostic row that ``worker`` recorded in ``step``."""


class EventLoop:
    """The discrete-event loop that resumes a run's asynchronous workers in simulated-time order.

    Args:
        engine: The engine that hosts the workers.
        transcript: The log of worker actions. Existing entries are replayed and new ones are appended.
        payload_refs: References to the payloads in flight at the end of the log, keyed by the request that sent them.
        hold: Called with the simulated time after every clock advance. A run slowed to real time sleeps in this
            callback.
        timed: Whether the times on ``timeline`` matter. If not, computations are not submitted to it or reported.

    Attributes:
        awake: The workers that are ready to resume, with the results of their requests.
        payload_refs: References to the payloads in flight, keyed by the request that sent them.
    """

    def __init__(
        self,
        engine: EventEngine,
        timeline: EventClock,
        listener: EventListener,
        transcript: EventLog,
        payload_refs: Mapping[OpPosition, Any] | None = None,
        hold: Callable[[float], None] | None = None,
        timed: bool = True,
    ) -> None:
        self._engine = engine
        self._timeline = timeline
        self._listener = listener
        self._transcript = transcript
        self._before = dict(payload_refs or {})
        self._hold = hold
        self._timed = timed
        self._batched: list[int] = []
        workers = len(transcript.wave_indices)
        self._turns = [0] * workers
        self._steps = [1] * workers
        self._served: Counter[OpPosition] = Counter()
        self.payload_refs: dict[OpPosition, Any] = {}
        self.awake: dict[int, tuple[OpResult, ...] | None] = dict.fromkeys(range(workers))

    @property
    def replaying(self) -> bool:
        """Whether the loop is still replaying logged actions to catch up with a checkpoint."""
        return any(self._transcript.get_turn(worker, self._turns[worker]) is not None for worker in self.awake)

    def run(self) -> None:
        """Run until all programs have finished."""
        while self.awake:
            self.turn()

    def turn(self) -> None:
        """Resume all ready workers, then advance the clock until another worker is ready.

        Raises:
            DeadlockError: If the workers are deadlocked.
        """
        turns = self._replay_turns() if self.replaying else self._resume_workers()
        for worker, turn in turns.items():
            for report in turn.reports:
                self._steps[worker] = report[0] + 1
                self._listener.on_report(worker, report)
            if turn.ops is not None:
                self._submit(worker, turn.ops)
        if self._timed:
            self.awake |= _by_worker(advance_timeline(self._timeline, self._listener, self._hold))
        else:
            self._wake_all()
        self.awake = dict(sorted(self.awake.items()))

    def _submit(self, worker: int, ops: WaveOps) -> None:
        if not self._timed:
            if not ops:
                self._batched.append(worker)
                return
            if all(isinstance(op, (ComputeOp, SleepOp)) for op in ops):
                self.awake[worker] = (None,) * len(ops)
                return
            self._timeline.skip_to(worker, self._turns[worker] - 1)
        self._listener.on_requests(worker, self._steps[worker], ops)
        self._timeline.submit(worker, ops, self._steps[worker])

    def _wake_all(self) -> None:
        """Wake every worker whose requests can complete or, if there is none, those that wait for gradients."""
        while woken := advance_timeline(self._timeline, self._listener, None, bool(self.awake or self._batched)):
            self.awake |= _by_worker(woken)
        if not self.awake:
            self.awake = dict.fromkeys(self._batched, ())
            self._batched = []

    def _replay_turns(self) -> dict[int, WorkerTurn]:
        """Return the next logged action of the ready workers. Those at the end of their log stay ready."""
        turns = {}
        for worker in list(self.awake):
            turn = self._transcript.get_turn(worker, self._turns[worker])
            if turn is not None:
                turns[worker] = turn
                places = (OpPosition(worker, self._turns[worker], item) for item in range(len(turn.ops or ())))
                self._keep(worker, turn, [self._before.pop(place, None) for place in places])
                self._release(self.awake.pop(worker))
        return turns

    def _resume_workers(self) -> dict[int, WorkerTurn]:
        """Resume the ready workers, and log and return their next actions."""
        turns = {}
        deliveries = dict[int, Any]()
        shared: dict[int, Any] = {}  # by id(result), since all ranks of a collective get the same delivery
        for worker, answers in self.awake.items():
            for answer in answers or ():
                if id(answer) not in shared:
                    shared[id(answer)] = self._delivery(answer)
            deliveries[worker] = None if answers is None else tuple(shared[id(answer)] for answer in answers)
            self._release(answers)
        del shared
        for output in self._engine.resume(deliveries, self._timed) if deliveries else ():
            worker = output.worker
            for row in output.observed:
                self._listener.on_diagnostic(worker, self._steps[worker], row)
            self._transcript.wave_indices[worker].extend(map(self._transcript.intern_wave, output.passed))
            self._turns[worker] += len(output.passed)
            turns[worker] = turn = WorkerTurn(output.reports, output.ops)
            self._transcript.add(worker, turn)
            self._keep(worker, turn, output.payload_refs)
        self.awake = {}
        return turns

    # -- payloads -----------------------------------------------------------------------------------------------------

    def _keep(self, worker: int, turn: WorkerTurn, payload_refs: Any) -> None:
        """Store a worker's outgoing payloads until they are delivered."""
        for item, op in enumerate(turn.ops or ()):
            if isinstance(op, (CollectiveOp, SendOp)):
                self.payload_refs[OpPosition(worker, self._turns[worker], item)] = payload_refs[item]
        self._turns[worker] += 1

    def _delivery(self, answer: OpResult) -> Any:
        from simdist._src.engines.event.block import (  # Imported lazily: it loads torch.
            CollectiveDelivery,
            MessageDelivery,
        )

        if isinstance(answer, OpPosition):
            return MessageDelivery(answer.worker, self.payload_refs[answer])
        if answer is None or answer.kind != "collective":
            return float(self._timeline.now)
        assert isinstance(answer.op, CollectiveOp)
        payload_refs = tuple(self.payload_refs[place] for place in answer.places)
        return CollectiveDelivery(answer.op.axis, answer.turn, payload_refs, answer.members, answer.step)

    def _release(self, answers: tuple[OpResult, ...] | None) -> None:
        """Drop payloads that have been delivered to their receiver, or to all ranks of their collective."""
        for answer in answers or ():
            if isinstance(answer, OpPosition):
                del self.payload_refs[answer]
            elif answer is not None and answer.kind == "collective":
                first = answer.places[0]
                self._served[first] += 1
                if self._served[first] == len(answer.places):
                    del self._served[first]
                    for place in answer.places:
                        del self.payload_refs[place]


def _by_worker(woken: list[Wakeup]) -> dict[int, tuple[OpResult, ...] | None]:
    return {wakeup.worker: wakeup.results for wakeup in woken}


def advance_timeline(
    timeline: EventClock, listener: EventListener, hold: Callable[[float], None] | None, more_to_come: bool = False
) -> list[Wakeup]:
    """Advance the clock until a worker is ready, report the completed events, and return the ready workers.

    See :meth:`EventClock.advance` for ``more_to_come``.
    """
    try:
        return timeline.advance(more_to_come)
    finally:  # Record the completed events even after a deadlock.
        if hold is not None:
            hold(timeline.now)
        for event in timeline.pop_events():
            listener.on_completed(event, event.step)
