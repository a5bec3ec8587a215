"""Progress of an event-driven run, and its reconstruction from a checkpoint."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from simdist._src.base.errors import DeadlockError, ProgramError
from simdist._src.base.files.block_files import StoredBlock
from simdist._src.clock.communication.algorithms import Ring
from simdist._src.clock.communication.descriptors import WaveOps
from simdist._src.clock.communication.event_log import EventLog, StepMetrics
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.transport import InstantTransport
from simdist._src.clock.timing.event.types import Event
from simdist._src.clock.timing.pacing import guard_long_sleeps
from simdist._src.engines.checkpoint_state import SerializedBlock
from simdist._src.engines.engine import StepGate
from simdist._src.engines.event.engine import EventEngine
from simdist._src.engines.event.loop import EventLoop
from simdist._src.engines.event.step_boundary import Snapshot, is_finished_at, reopen_log
from simdist._src.engines.event.step_replay import StepReplay
from simdist._src.runs.builders import is_paced
from simdist._src.runs.checkpointing import RunCheckpointer, get_saved_parts
from simdist._src.runs.event.accounting import ArrivalAccounting, EventAccounting, StepAccounting
from simdist._src.runs.final_model import FinalModel
from simdist._src.runs.rank_collapse_warning import RankMonitor
from simdist._src.runs.scenario import NETWORK
from simdist._src.runs.session import Session
from simdist._src.runs.storage.checkpoints import Checkpoint
from simdist._src.runs.storage.recorder import STEPS_SCHEMA
from simdist._src.runs.storage.taken_buckets import summarize_buckets
from simdist._src.runs.timing_builders import build_timeline
from simdist._src.worker.program import MeshShape

#: Fewest steps between two snapshots. It weighs their cost against the steps that are repeated after a stop.
SNAPSHOT_EVERY = 16


class EventRecord:
    """The :class:`RunRecord` of workers that advance independently. ``resources`` closes its engine.

    If results do not depend on timing, one loop computes the tensors, in any worker order, and a second loop then
    simulates the time of the recorded operations. The second is the replay loop that ``simdist retime`` uses.
    Otherwise, the simulated clock determines which worker runs next.

    Attributes:
        program: the log of all worker requests.
    """

    def __init__(self, session: Session, resources: ExitStack) -> None:
        self.session = session
        self._resources = resources
        scenario = session.scenario
        share_cpus = bool(session.extra.get("recoveries"))
        engine = session.host.build_event_engine(session.ray_address, share_cpus)
        self.engine = resources.enter_context(engine)
        self._ranks = RankMonitor(session.log)
        self.program = EventLog(scenario.workers)
        #: The bytes and rows of steps that ended while a checkpoint was restored. None once the session has them all.
        self._replayed: list[tuple[int, dict[str, Any]]] | None = None
        #: A snapshot from which the last recorded step's boundary can be reached, and possibly a newer one.
        self._snapshots = [Snapshot((), self.program)]
        may_rewind = session.hooks.on_step is not None and scenario.schedule.timeless and scenario.schedule.resumable
        self._next_snapshot = SNAPSHOT_EVERY if may_rewind else math.inf
        self._timeline = build_timeline(scenario)
        self._timeline.straggles_by_step = scenario.schedule.straggles_by_step
        books = StepAccounting if scenario.schedule.timeless else ArrivalAccounting
        self.accounting: EventAccounting = books(
            session.ledger, self._timeline, scenario.workers, self._add_row, self._add_diagnostics
        )
        self._timing_loop: StepReplay | None = None

    def start(self, checkpoint: Checkpoint | None, saver: RunCheckpointer) -> None:
        scenario = self.session.scenario
        engine = self.engine
        payload_refs = None
        now = 0.0
        extends = False
        if checkpoint is not None:
            assert isinstance(checkpoint.recorded.program, EventLog)
            self.program = checkpoint.recorded.program
            parts = get_saved_parts(checkpoint)
            steps = checkpoint.scenario["steps"]
            extends = steps < scenario.steps and is_finished_at(self.program, steps)
            if extends:
                reopen_log(self.program)
            payload_refs = engine.restore(parts, replay=not extends)
            now = checkpoint.clock["now"]
            # Only a callback can stop the run, by which time newer checkpoints may have replaced these files.
            if self.session.hooks.on_step is not None:
                held = [SerializedBlock(workers, bytes(data)) for workers, data in parts]
                self._snapshots.append(Snapshot(held, self.program, replay=not extends))
        hold = make_wall_clock_pacer(time.monotonic, guard_long_sleeps(time.sleep), now) if is_paced(scenario) else None
        if isinstance(self.accounting, StepAccounting):
            free = build_instant_timeline(*scenario.mesh.shape.sizes)
            listener = DiagnosticsListener(self.accounting)
            self._value_loop = EventLoop(engine, free, listener, self.program, payload_refs, timed=False)
            self._timing_loop = StepReplay(self._timeline, self.accounting, self.program, hold)
        else:
            self._value_loop = EventLoop(engine, self._timeline, self.accounting, self.program, payload_refs, hold)
        if checkpoint is not None:
            self._restore(checkpoint, extends)
            if not extends:  # otherwise the new steps' transfers may delay those of the old ones
                saver.check_times(checkpoint, self)

    @property
    def step(self) -> int:
        """The last recorded step."""
        return self.accounting.step

    @property
    def clock_state(self) -> dict[str, Any]:
        """The state of the simulated clock, as stored in checkpoints."""
        return {"now": self._timeline.now}

    def is_intact(self) -> bool:
        return False  # a failure interrupts a turn of the loop

    def save_states(self) -> Iterator[SerializedBlock]:
        return self.engine.save(self._value_loop.payload_refs)

    def write_states(self, folder: Path) -> list[tuple[range, StoredBlock]]:
        return self.engine.write(self._value_loop.payload_refs, folder)

    def finish(self) -> dict[str, Any]:
        return self.accounting.finish(self.session.trace) | summarize_buckets(self._timeline.buckets)

    def collect_results(self) -> tuple[FinalModel | None, int]:
        session = self.session
        scenario = self.session.scenario
        peak = self.engine.peak_rss_bytes()
        if not session.stopped:
            return session.host.collect_model(self.engine), peak
        try:
            if scenario.schedule.timeless:
                snapshot = [snapshot for snapshot in self._snapshots if snapshot.frontier <= self.step][-1]
                last = self.step
            elif scenario.schedule.resumable:  # the worker that reported the step has not completed another
                snapshot = Snapshot(self.save_states(), EventLog(scenario.workers), replay=False)
                last = 0
            else:
                raise ProgramError(f"schedule {scenario.schedule.name!r} is not resumable")
            if last - snapshot.frontier > 2 * SNAPSHOT_EVERY:
                session.log(f"repeating steps {snapshot.frontier} to {last} for the final model, as workers ran ahead")
            self._resources.close()
            with session.host.build_event_engine(session.ray_address, False) as self.engine:
                run_to_boundary(self.engine, scenario.mesh.shape, snapshot, last)
                return session.host.collect_model(self.engine), peak
        except (ProgramError, DeadlockError) as error:
            session.log(f"warning: there is no final model, as the workers cannot end after step {self.step}: {error}")
            return None, peak

    def advance(self, may_begin: StepGate) -> bool:
        """Work until the next step is recorded at the latest, so that there is no need to ask ``may_begin``."""
        rows = self._replayed or []
        self._replayed = None
        for sent, row in rows:
            self.session.add_row(sent, row)
        if self.step >= self._next_snapshot and self.step >= self._snapshots[-1].frontier:
            self._next_snapshot = self.step + SNAPSHOT_EVERY
            del self._snapshots[:-1]
            with suppress(ProgramError):  # a state that cannot be saved is computed again from step 1
                self._snapshots.append(Snapshot(self.save_states(), self.program))
        return bool(rows) or self._turn()

    def _turn(self) -> bool:
        """Do the next piece of work; return False once all workers have finished.

        This simulates the time of a step that is already computed or, if there is none, lets the workers compute
        further.
        """
        if self._simulate_step():
            return True
        if not self._value_loop.awake:
            return False
        try:
            self._value_loop.turn()
        except ProgramError, DeadlockError:
            if self._timing_loop is not None:
                self._timing_loop.run_incomplete_steps()
            raise
        self._simulate_step()
        return True

    def _simulate_step(self) -> bool:
        """Simulate the time of pending operations, stopping at the end of a step so that a checkpoint can be saved.

        Returns:
            whether a step was completed.
        """
        step = self.step
        while self._timing_loop is not None and self.step == step and self._timing_loop.turn():
            pass
        return self.step > step

    def _add_row(self, sent: int, row: dict[str, Any]) -> None:
        if self._replayed is None:
            self.session.add_row(sent, row)
        else:
            self._replayed.append((sent, row))

    def _add_diagnostics(self, step: int, row: dict[str, Any]) -> None:
        self.session.recorder.diagnostics(step, self._ranks.consume_reports([row]))

    def _restore(self, checkpoint: Checkpoint, extends: bool) -> None:
        """Replay the operations recorded in ``checkpoint`` to rebuild the clock, transfer log and per-step metrics.

        If the network was changed, a different number of steps may be complete at that point.
        """
        session = self.session
        self._replayed = []
        session.recorder.replace_rows([], checkpoint.recorded.diagnostics)
        while self._value_loop.replaying:
            self._value_loop.turn()
        # The last steps of a finished run can be timed only together with those that now follow.
        while extends and self.step < checkpoint.step and self._turn():
            pass
        # Stop at the checkpoint's simulated time, even if later requests were recorded.
        while not extends and (self.step < checkpoint.step or self._timeline.now < checkpoint.clock["now"]):
            if self._timing_loop is None or not self._timing_loop.turn():
                break
        blank = dict.fromkeys(name for name in STEPS_SCHEMA.names if name != "wall_seconds")
        rows = [
            {**saved, **blank, **row, **session.count_sent_bytes(sent)}
            for saved, (sent, row) in zip(checkpoint.recorded.steps, self._replayed, strict=False)
        ]
        del self._replayed[: len(rows)]
        session.restore_rows(rows, list(session.recorder.diagnostic_rows))


def run_to_boundary(engine: EventEngine, mesh: MeshShape, snapshot: Snapshot, last: int) -> None:
    """Continue a started ``engine`` from ``snapshot``, and end each worker once it has completed step ``last``.

    Raises:
        DeadlockError: if a worker needs a message from a later step.
    """
    payload_refs = engine.restore(snapshot.parts, last, snapshot.replay)
    clock = build_instant_timeline(*mesh.sizes)
    EventLoop(engine, clock, DiagnosticsListener(None), snapshot.copy_log(), payload_refs, timed=False).run()


def make_wall_clock_pacer(
    clock: Callable[[], float], sleep: Callable[[float], None], now: float = 0.0
) -> Callable[[float], None]:
    """Return a function that sleeps until wall time catches up with a given simulated time, starting from ``now``."""
    origin = clock() - now

    def hold(simulated: float) -> None:
        ahead = origin + simulated - clock()
        if ahead > 0:
            sleep(ahead)

    return hold


class DiagnosticsListener:
    """An event-loop listener that forwards optimizer diagnostics and ignores transfers and step times.

    It is attached to the loop that computes tensors when a separate loop simulates time.
    """

    def __init__(self, books: EventAccounting | None) -> None:
        self._accounting = books

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def on_completed(self, event: Event, step: int) -> None: ...

    def on_report(self, worker: int, report: StepMetrics) -> None: ...

    def on_diagnostic(self, worker: int, step: int, row: dict[str, Any]) -> None:
        if self._accounting is not None:
            self._accounting.on_diagnostic(worker, step, row)


def build_instant_timeline(replicas: int, shards: int, stages: int = 1, tensor: int = 1, *groups: int) -> EventClock:
    """Return a clock on which all operations are instantaneous, so that it only tracks which workers can proceed.

    The arguments are :attr:`MeshShape.sizes`.
    """
    workers = replicas * shards * stages * tensor
    compute = ComputeModel(math.inf, (1.0,) * workers)
    network = NETWORK.instantiate("star").network(workers)
    sizes = replicas, shards, stages, tensor, *groups
    return EventClock(network, sizes, Ring(), compute, carrier=InstantTransport(network))
