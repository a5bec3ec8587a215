"""The training loop for event-driven runs, in which workers communicate at different times."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from simdist.machine.signals import Interruption
from simdist.results.io.program_file import write_program
from simdist.runs.auto_recovery import recovering
from simdist.runs.builders import build_event_engine, paced
from simdist.runs.checkpointing import Saver, saved_parts
from simdist.runs.event.record import EventRecord
from simdist.timing.pacing import patient

if TYPE_CHECKING:
    import torch

    from simdist.engines.event.checkpoint_state import Parcels
    from simdist.runs.session import Session


def run_events(session: Session, ray_address: str | None) -> tuple[dict[str, torch.Tensor] | None, int]:
    """Run an event-driven scenario and return the final parameters and the peak memory in bytes.

    The run resumes from the latest intact checkpoint in the run folder, if there is one.

    Raises:
        WorkersLost: if workers are lost more than ``engine.retries`` times.
        KeyboardInterrupt: if the run is interrupted, after its progress has been saved.
    """
    saver = Saver(session.recorder.folder, session.scenario, session.tell, session.publish)
    session.last_saved = lambda: saver.step
    interruption = Interruption(session.tell)
    return recovering(session, lambda: _run(session, saver, interruption, ray_address), "the last checkpoint")


def _run(
    session: Session, saver: Saver, interruption: Interruption, ray_address: str | None
) -> tuple[dict[str, torch.Tensor] | None, int]:
    scenario, folder = session.scenario, session.recorder.folder
    checkpoint = saver.latest()
    with build_event_engine(scenario, session.job, ray_address) as engine:
        parcels: Parcels = {}
        now = 0.0
        if checkpoint is not None:
            parcels, now = engine.restore(saved_parts(checkpoint)), checkpoint.clock["now"]
        hold = follow(time.monotonic, patient(time.sleep), now) if paced(scenario) else None
        record = EventRecord(session, engine, checkpoint, parcels, hold)
        if checkpoint is not None:
            saver.check_times(checkpoint, record)
            session.tell(f"resuming after step {record.step} from {checkpoint.folder.name}")
        session.recorder.code_changed(record.step, saver.other_code)
        session.computing(engine, record.step)
        session.warn_of_the_head(ray_address)
        try:
            with interruption.awaited():
                while not session.stopped and record.turn():
                    stopping = interruption.wanted or session.stopped
                    due = saver.due(record.step) or (stopping and 0 < record.step != saver.step)
                    if due and scenario.schedule.resumable:
                        saver.save(engine.save(record.parcels), record)
                    if interruption.wanted:
                        raise KeyboardInterrupt
        finally:
            session.extra |= record.books.finish(session.trace)
            if scenario.schedule.timeless and session.stepped:
                session.recorder.check_place()
                write_program(folder / "program.json", record.program)
        # When the run is stopped early, no worker holds the full parameters.
        return None if session.stopped else engine.parameters(), engine.peak_rss_bytes()


def follow(clock: Callable[[], float], sleep: Callable[[float], None], now: float = 0.0) -> Callable[[float], None]:
    """Return a function that sleeps until wall time catches up with a given simulated time, starting from ``now``."""
    origin = clock() - now

    def hold(simulated: float) -> None:
        ahead = origin + simulated - clock()
        if ahead > 0:
            sleep(ahead)

    return hold
