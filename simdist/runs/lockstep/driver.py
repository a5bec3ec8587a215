"""Driving a lock-step run: the engine trains, the clock prices, the ledger books, the recorder notes.

What is lost on the way (an actor, a node) costs the steps since the last checkpoint, no more: the run starts again from
there with fresh actors, to the same bits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simdist.errors import SimdistError
from simdist.machine.signals import Interruption
from simdist.results.io.program_file import write_program
from simdist.runs.auto_recovery import recovering
from simdist.runs.builders import build_engine
from simdist.runs.checkpointing import Saver
from simdist.runs.lockstep.record import LockstepRecord
from simdist.runs.rank_monitor import RankMonitor

if TYPE_CHECKING:
    import torch

    from simdist.engines.engine import Engine
    from simdist.runs.session import Session


def run_lockstep(session: Session, ray_address: str | None) -> tuple[dict[str, torch.Tensor] | None, int]:
    """Run every step of a lock-step scenario and return the final parameters and the peak memory in bytes.

    It goes on from the latest good checkpoint in the run folder, if there is any.

    Raises:
        WorkersLost: when that happened more often than ``engine.retries``.
        KeyboardInterrupt: when it was asked to stop, with all that was done saved.
    """
    folder, scenario = session.recorder.folder, session.scenario
    saver = Saver(folder, scenario, session.tell, session.publish)
    session.last_saved = lambda: saver.step
    interruption = Interruption(session.tell)

    def attempt() -> tuple[dict[str, torch.Tensor] | None, int]:
        record = LockstepRecord(session)
        try:
            return _train(session, record, saver, interruption, ray_address)
        finally:
            if session.stepped:
                session.recorder.check_place()
                write_program(folder / "program.json", record.program)

    return recovering(session, attempt, "the last checkpoint")


def _train(
    session: Session, record: LockstepRecord, saver: Saver, interruption: Interruption, ray_address: str | None
) -> tuple[dict[str, torch.Tensor] | None, int]:
    """Run all steps after the last checkpoint."""
    last = session.scenario.steps
    checkpoint = saver.latest()
    ranks = RankMonitor(session.tell)
    # the cluster may have become too small for as many actors; the states may need as many (stacked cohorts do)
    squeeze = bool(session.extra.get("recoveries"))

    def may_begin(step: int) -> bool:
        # who is asked after every step decides on the next: engines begin some ahead of the one that is recorded
        heard = session.hooks.on_step is None or (record.step == step - 1 and not session.stopped)
        return heard and interruption.wanted is None and not saver.due(step - 1)

    with build_engine(session.scenario, session.job, ray_address, squeeze) as engine:
        if checkpoint is not None:
            saver.restore(checkpoint, engine, record)
            session.tell(f"going on after step {record.step}, from {checkpoint.folder.name}")
        session.recorder.code_changed(record.step, saver.other_code)
        session.computing(engine, record.step)
        session.warn_of_the_head(ray_address)
        with interruption.awaited():
            try:
                while record.step < last and not session.stopped:
                    for outcome in engine.steps(record.step + 1, last, may_begin):
                        outcome.observations = ranks.consume_reports(outcome.observations)
                        record.add(outcome)
                    ends = interruption.wanted or session.stopped
                    if saver.due(record.step) or (ends and 0 < record.step != saver.step):
                        saver.save(engine.save(), record)
                    if interruption.wanted and record.step < last:
                        raise KeyboardInterrupt
            except SimdistError:
                raise
            except BaseException:
                _rescue(engine, record, saver)
                raise
        return engine.parameters(), engine.peak_rss_bytes()


def _rescue(engine: Engine, record: LockstepRecord, saver: Saver) -> None:
    """Save the states of before a step that failed, or was cut short, where the engine still has them."""
    if 0 < record.step != saver.step and engine.intact_after == record.step:
        saver.save(engine.save(), record)
