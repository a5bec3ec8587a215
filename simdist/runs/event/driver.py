"""The training loop for event-driven runs, in which workers communicate at different times."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from simdist.machine.allocator import retain_freed_memory
from simdist.machine.signals import DeferredInterrupt
from simdist.results.io.operation_log import write_program
from simdist.runs.auto_recovery import retry_on_worker_loss
from simdist.runs.builders import build_event_engine, is_paced
from simdist.runs.checkpointing import RunCheckpointer, get_saved_parts
from simdist.runs.event.record import EventRecord
from simdist.timing.pacing import guard_long_sleeps

if TYPE_CHECKING:
    import torch

    from simdist.engines.event.checkpoint_state import PayloadRefs
    from simdist.runs.session import Session


def run_events(session: Session, ray_address: str | None) -> tuple[dict[str, torch.Tensor] | None, int]:
    """Train a scenario whose workers advance independently; return the final parameters and peak memory in bytes.

    The run resumes from the latest intact checkpoint in the run folder, if there is one.

    Raises:
        WorkersLost: if workers are lost more than ``engine.retries`` times.
        KeyboardInterrupt: if the run is interrupted, after its progress has been saved.
    """
    saver = RunCheckpointer(session.recorder.folder, session.scenario, session.log, session.publish)
    session.last_saved = lambda: saver.step
    interruption = DeferredInterrupt(session.log)
    attempt = partial(_run, session, saver, interruption, ray_address)
    with retain_freed_memory(session.scenario.engine.stacked):
        return retry_on_worker_loss(session, attempt, "the last checkpoint")


def _run(
    session: Session, saver: RunCheckpointer, interruption: DeferredInterrupt, ray_address: str | None
) -> tuple[dict[str, torch.Tensor] | None, int]:
    scenario, folder = session.scenario, session.recorder.folder
    checkpoint = saver.load_latest()
    with build_event_engine(scenario, session.job, ray_address) as engine:
        parcels: PayloadRefs = {}
        now = 0.0
        if checkpoint is not None:
            parcels, now = engine.restore(get_saved_parts(checkpoint)), checkpoint.clock["now"]
        hold = make_wall_clock_pacer(time.monotonic, guard_long_sleeps(time.sleep), now) if is_paced(scenario) else None
        record = EventRecord(session, engine, checkpoint, parcels, hold)
        if checkpoint is not None:
            saver.check_times(checkpoint, record)
            session.log(f"resuming after step {record.step} from {checkpoint.folder.name}")
        session.recorder.record_code_changes(record.step, saver.changed_files)
        session.record_nodes(engine, record.step)
        session.warn_about_head_loss(ray_address)
        try:
            with interruption.defer_signals():
                while not session.stopped and record.advance():
                    stopping = interruption.signal_name or session.stopped
                    due = saver.is_due(record.step) or (stopping and 0 < record.step != saver.step)
                    if due and scenario.schedule.resumable:
                        saver.save(engine.save(record.parcels), record)
                    if interruption.signal_name:
                        raise KeyboardInterrupt
        finally:
            session.extra |= record.accounting.finish(session.trace)
            if scenario.schedule.timeless and session.has_stepped:
                session.recorder.check_not_moved()
                write_program(folder / "program.json", record.program)
        # When the run is stopped early, no worker holds the full parameters.
        return None if session.stopped else engine.parameters(), engine.peak_rss_bytes()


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
