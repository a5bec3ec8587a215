"""What a lock-step run has recorded, and how that is put together again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simdist.communication.descriptors import StepOps
from simdist.results.io.program_file import ProgramFile
from simdist.results.io.step_columns import TIMES
from simdist.runs.lockstep.trace_export import TraceDrawing
from simdist.timing.lockstep_clock import LockstepClock, collective_times

if TYPE_CHECKING:
    from simdist.engines.lockstep import StepOutcome
    from simdist.results.io.checkpoints import Recorded
    from simdist.runs.session import Session


class LockstepRecord:
    """What a lock-step run has done so far: steps, bytes and simulated seconds, from the first step on.

    Attributes:
        step: the last one that is recorded.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        session.clear()
        self.clock = LockstepClock(session.pricer)
        self.program = ProgramFile()
        self._drawing = TraceDrawing(session.trace, session.pricer)
        self.step = 0

    @property
    def clock_state(self) -> dict[str, Any]:
        """Where the virtual clock is, for checkpoints."""
        return self.clock.state

    def add(self, outcome: StepOutcome) -> None:
        """Record what an engine did in the next step."""
        times = self._book(outcome.step, outcome.ops)
        self.session.recorder.diagnostics(outcome.step, outcome.observations)
        sent = self.session.ledger.step_bytes(outcome.ops)
        self.session.add_row(sent, {"step": outcome.step, **outcome.report, **times})

    def refill(self, recorded: Recorded) -> None:
        """Record anew what a run had recorded: ledger, times and trace follow from what was asked for."""
        rows = []
        assert isinstance(recorded.program, ProgramFile)
        for row, ops in zip(recorded.steps, recorded.program.ops(), strict=True):
            times = self._book(row["step"], ops)
            rows.append({**row, **times, **self.session.sent(self.session.ledger.step_bytes(ops))})
        self.session.refill(rows, recorded.diagnostics)

    def _book(self, step: int, ops: StepOps) -> dict[str, float]:
        """Price and book a step; return its columns of seconds."""
        times = self.clock.advance(ops)
        self.program.add(ops)
        self.session.ledger.add_step(step, ops, collective_times(ops, times))
        self._drawing.add(step, ops, times)
        self.step = step
        return {name: getattr(times, name) for name in TIMES}
