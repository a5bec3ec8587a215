"""Stepping and bookkeeping for synchronous ("lockstep") runs, in which all workers issue the same collectives."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from simdist._src.base.files.block_files import StoredBlock
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.lockstep_clock import LockstepClock, collective_times
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.engine import StepGate
from simdist._src.engines.lockstep import StepOutcome
from simdist._src.runs.checkpointing import RunCheckpointer
from simdist._src.runs.final_model import FinalModel
from simdist._src.runs.lockstep.trace_export import StepTracer
from simdist._src.runs.mesh_history import MeshTraffic, count_link_bytes, list_former_conditions
from simdist._src.runs.rank_collapse_warning import RankMonitor
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.session import Session
from simdist._src.runs.storage.checkpoints import Checkpoint, RunHistory
from simdist._src.runs.storage.operation_log import ProgramFile
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.schemas import MeshChange
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import summarize_buckets
from simdist._src.runs.timing_builders import build_step_simulator


class LockstepRecord:
    """Runs the steps of a synchronous run and records each step's metrics, bytes sent and simulated time.

    The constructor starts the workers, grouped so that they can resume from ``checkpoint``. Closing the exit stack
    ``resources`` stops them.
    """

    def __init__(self, session: Session, resources: ExitStack, checkpoint: Checkpoint | None) -> None:
        self.session = session
        # After a failure the cluster may have fewer CPUs, but stacked states need the same number of actors.
        share_cpus = bool(session.extra.get("recoveries"))
        engine = session.host.build_engine(session.ray_address, share_cpus, checkpoint)
        self.engine = resources.enter_context(engine)
        session.streams_module = session.host.outline.shares_module and getattr(engine, "streams", False)
        self._ranks = RankMonitor(session.log)
        self.clock = LockstepClock(session.step_simulator)
        self.program = ProgramFile()
        self._tracer = StepTracer(session.trace, session.step_simulator)
        self.step = 0
        self._mesh: tuple[HasTimingConfig, StepSimulator] = session.scenario, session.step_simulator
        #: Maps a step to the settings and simulator of the mesh that is used after it.
        self._next_meshes: dict[int, tuple[HasTimingConfig, StepSimulator]] = {}
        #: The transfers on each mesh before the current one.
        self._traffic: list[MeshTraffic] = []

    @property
    def clock_state(self) -> dict[str, Any]:
        """The state of the simulated clock, as stored in checkpoints."""
        return self.clock.state

    def start(self, checkpoint: Checkpoint | None, saver: RunCheckpointer) -> None:
        if checkpoint is not None:
            saver.restore(checkpoint, self.engine, self, self.restore)
        self.session.recorder.record_mesh_changes(self.program.mesh_changes)

    def advance(self, may_begin: StepGate) -> bool:
        first = self.step + 1
        last = self.session.scenario.steps
        for outcome in self.engine.steps(first, last, may_begin):
            self.add(outcome)
        return first <= last

    def is_intact(self) -> bool:
        return self.engine.intact_after == self.step

    def write_states(self, folder: Path) -> list[tuple[range, StoredBlock]]:
        return self.engine.write(folder)

    def collect_results(self) -> tuple[FinalModel | None, int]:
        return self.session.host.collect_model(self.engine), self.engine.peak_rss_bytes()

    def add(self, outcome: StepOutcome) -> None:
        """Simulate the time of a step that the workers have finished, and record its metrics and bytes sent."""
        times = self._record_step(outcome.step, outcome.ops)
        self.session.recorder.diagnostics(outcome.step, self._ranks.consume_reports(outcome.observations))
        sent = self.session.ledger.step_bytes(outcome.ops)
        self.session.add_row(sent, {"step": outcome.step, **outcome.report, **times})

    def restore(self, recorded: RunHistory, change: MeshChange | None = None) -> None:
        """Rebuild the metrics, communication log, simulated clock and trace from a checkpoint's history, ``recorded``.

        ``change`` describes how the device mesh differs from the checkpoint's, or is None if it is the same.
        """
        assert isinstance(recorded.program, ProgramFile)
        session = self.session
        changes = [*recorded.program.mesh_changes, *([change] if change else [])]
        self.program.mesh_changes = changes
        if changes:
            former = list_former_conditions(changes, session.scenario.to_dict())
            meshes = [*((conditions, build_step_simulator(conditions)) for conditions in former), self._mesh]
            self._mesh = meshes[0]
            first, simulator = self._mesh
            self._next_meshes = {
                mesh_change.after_step: mesh for mesh_change, mesh in zip(changes, meshes[1:], strict=True)
            }
            self.clock.change_mesh(simulator)
            session.ledger.change_mesh(first.mesh.shape, simulator.plans)
            session.trace = PerfettoTrace(first.workers)
            self._tracer = StepTracer(session.trace, simulator)
        rows = []
        for row, ops in zip(recorded.steps, recorded.program.ops(), strict=True):
            times = self._record_step(row["step"], ops)
            sent = session.ledger.step_bytes(ops)
            per_worker = {"sent_bytes_per_worker": sent / session.ledger.mesh.workers}
            rows.append({**row, **times, **session.count_sent_bytes(sent), **per_worker})
        session.restore_rows(rows, recorded.diagnostics)

    def finish(self) -> dict[str, Any]:
        """Return the ``summary.json`` entries for automatic buckets, and for a run that resumed on another mesh."""
        rows = self.session.recorder.steps
        buckets = summarize_buckets(self.clock.buckets)
        if not (self.program.mesh_changes and rows):
            return buckets
        return {
            **buckets,
            "bottleneck_bytes_per_step": count_link_bytes([*self._traffic, self._count_traffic()], len(rows)),
            "sent_bytes_per_worker_per_step": sum(row["sent_bytes_per_worker"] for row in rows) / len(rows),
            "mesh_changes": [change.model_dump() for change in self.program.mesh_changes],
        }

    def _count_traffic(self) -> MeshTraffic:
        conditions, simulator = self._mesh
        return MeshTraffic(conditions, simulator.network, self.session.ledger.count_transfers())

    def _record_step(self, step: int, ops: StepOps) -> dict[str, float]:
        """Simulate and log a step's collectives and computations (``ops``); return its timing metrics in seconds."""
        if self.step in self._next_meshes:
            self._traffic.append(self._count_traffic())
            self._mesh = self._next_meshes[self.step]
            conditions, simulator = self._mesh
            self.clock.change_mesh(simulator)
            self.session.ledger.change_mesh(conditions.mesh.shape, simulator.plans)
        ops = self.program.add(ops)
        times = self.clock.advance(ops)
        self.session.ledger.add_step(step, ops, collective_times(ops, times))
        if self.session.hooks.timeline and not self._traffic:  # a trace shows the workers and links of one mesh
            self._tracer.add(step, ops, times)
        self.step = step
        return {name: getattr(times, name) for name in TIME_COLUMNS}
