"""Progress of a lockstep run (all workers issue the same operations), and its reconstruction from a checkpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simdist.communication.descriptors import StepOps
from simdist.results.io.operation_log import ProgramFile
from simdist.results.io.step_columns import TIME_COLUMNS
from simdist.runs.lockstep.trace_export import StepTracer
from simdist.timing.lockstep_clock import LockstepClock, collective_times

if TYPE_CHECKING:
    from simdist.engines.lockstep import StepOutcome
    from simdist.results.io.checkpoints import RunHistory
    from simdist.runs.session import Session


class LockstepRecord:
    """The metrics, bytes and simulated time since step 1 of a run whose workers all issue the same operations.

    Attributes:
        step: the last recorded step.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        session.clear()
        self.clock = LockstepClock(session.step_simulator)
        self.program = ProgramFile()
        self._tracer = StepTracer(session.trace, session.step_simulator)
        self.step = 0

    @property
    def clock_state(self) -> dict[str, Any]:
        """The state of the simulated clock, as stored in checkpoints."""
        return self.clock.state

    def add(self, outcome: StepOutcome) -> None:
        """Record the outcome of the next step."""
        times = self._record_step(outcome.step, outcome.ops)
        self.session.recorder.diagnostics(outcome.step, outcome.observations)
        sent = self.session.ledger.step_bytes(outcome.ops)
        self.session.add_row(sent, {"step": outcome.step, **outcome.report, **times})

    def restore(self, recorded: RunHistory) -> None:
        """Rebuild the per-step metrics, transfer log, clock and trace by replaying a checkpoint's operations."""
        rows = []
        assert isinstance(recorded.program, ProgramFile)
        for row, ops in zip(recorded.steps, recorded.program.ops(), strict=True):
            times = self._record_step(row["step"], ops)
            rows.append({**row, **times, **self.session.count_sent_bytes(self.session.ledger.step_bytes(ops))})
        self.session.restore_rows(rows, recorded.diagnostics)

    def _record_step(self, step: int, ops: StepOps) -> dict[str, float]:
        """Simulate a step's timing, add it to the transfer log and trace, and return its ``steps.parquet`` times."""
        times = self.clock.advance(ops)
        self.program.add(ops)
        self.session.ledger.add_step(step, ops, collective_times(ops, times))
        self._tracer.add(step, ops, times)
        self.step = step
        return {name: getattr(times, name) for name in TIME_COLUMNS}
