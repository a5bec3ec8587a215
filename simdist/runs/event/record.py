"""What a run has done whose workers talk at different times, and how that is put together again."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from simdist.communication.algorithms import Ring
from simdist.communication.event_log import Reported, Transcript
from simdist.engines.event.loop import EventLoop
from simdist.engines.event.step_replay import StepReplay
from simdist.errors import DeadlockError, ProgramError
from simdist.results.io.recorder import STEPS
from simdist.runs.clock_builders import build_timeline
from simdist.runs.event.accounting import ByArrival, ByStep, EventBooks
from simdist.runs.rank_monitor import RankMonitor
from simdist.scenario import NETWORK
from simdist.timing.compute.model import ComputeModel
from simdist.timing.event.clock import Timeline
from simdist.timing.event.transport import FreeCarrier

if TYPE_CHECKING:
    from simdist.communication.descriptors import WaveOps
    from simdist.engines.event.engine import EventEngine
    from simdist.results.io.checkpoints import Checkpoint
    from simdist.runs.session import Session
    from simdist.timing.event.types import Event, Place


class EventRecord:
    """Workers under way, and what they have done so far: steps, bytes and simulated seconds, from the first step on.

    Where values do not depend on time they are computed first, in any order, and what was asked for is priced behind:
    by the loop that also re-times it. Else the clock says whose turn it is.

    Args:
        parcels: what was under way at the checkpoint.
        hold: see :class:`EventLoop`.

    Attributes:
        program: all that the workers have asked for.
    """

    def __init__(
        self,
        session: Session,
        engine: EventEngine,
        checkpoint: Checkpoint | None,
        parcels: Mapping[Place, Any],
        hold: Callable[[float], None] | None = None,
    ) -> None:
        self.session = session
        session.clear()
        self._ranks = RankMonitor(session.tell)
        scenario = session.scenario
        self.program = Transcript(scenario.workers)
        if checkpoint is not None:
            assert isinstance(checkpoint.recorded.program, Transcript)
            self.program = checkpoint.recorded.program
        #: rows that come back from a checkpoint; None: they are new
        self._back: list[dict[str, Any]] | None = None
        self._timeline = build_timeline(scenario)
        books = ByStep if scenario.schedule.timeless else ByArrival
        self.books: EventBooks = books(
            session.ledger, self._timeline, scenario.workers, self._add_row, self._add_diagnostics
        )
        self._prices: StepReplay | None = None
        if isinstance(self.books, ByStep):
            free = free_timeline(scenario.mesh.replicas, scenario.mesh.shards)
            self._values = EventLoop(engine, free, Unpriced(self.books), self.program, parcels)
            self._prices = StepReplay(self._timeline, self.books, self.program, hold)
        else:
            self._values = EventLoop(engine, self._timeline, self.books, self.program, parcels, hold)
        if checkpoint is not None:
            self._come_back(checkpoint)

    @property
    def step(self) -> int:
        """The last one that is recorded."""
        return self.books.step

    @property
    def clock_state(self) -> dict[str, Any]:
        """Where the virtual clock is, for checkpoints."""
        return {"now": self._timeline.now}

    @property
    def parcels(self) -> Mapping[Place, Any]:
        """Handles on what is under way."""
        return self._values.parcels

    def turn(self) -> bool:
        """Price one more step, or else let workers go on once; return False when all have ended."""
        if self._price():
            return True
        if not self._values.awake:
            return False
        try:
            self._values.turn()
        except (ProgramError, DeadlockError):
            if self._prices is not None:
                self._prices.run_out()
            raise
        self._price()
        return True

    def _price(self) -> bool:
        """Price what is known, up to the next step's end, where a checkpoint may be due; return whether that came."""
        step = self.step
        while self._prices is not None and self.step == step and self._prices.turn():
            pass
        return self.step > step

    def _add_row(self, sent: int, row: dict[str, Any]) -> None:
        if self._back is None:
            self.session.add_row(sent, row)
        else:
            self._back.append({**row, **self.session.sent(sent)})

    def _add_diagnostics(self, step: int, row: dict[str, Any]) -> None:
        self.session.recorder.diagnostics(step, self._ranks.consume_reports([row]))

    def _come_back(self, checkpoint: Checkpoint) -> None:
        """Play what was done until a checkpoint, which leads to the same clock, ledger and rows.

        Under another network some steps may have ended by now that had not then, or the other way round.
        """
        self._back = []
        while self._values.replaying:
            self._values.turn()
        # no further than the clock was, though more may be known
        while self.step < checkpoint.step or self._timeline.now < checkpoint.clock["now"]:
            if self._prices is None or not self._prices.turn():
                break
        recorded = checkpoint.recorded.steps
        seconds = [row["wall_seconds"] for row in recorded]
        seconds += [checkpoint.wall_seconds] * len(self._back)
        added = {row["step"]: {name: row[name] for name in row.keys() - set(STEPS.names)} for row in recorded}
        rows = [
            {**dict.fromkeys(STEPS.names), **added.get(row["step"], {}), **row, "wall_seconds": wall}
            for row, wall in zip(self._back, seconds, strict=False)
        ]
        self._back = None
        self.session.refill(rows, checkpoint.recorded.diagnostics)


class Unpriced:
    """Hears of values alone: what workers ask for is priced by another loop."""

    def __init__(self, books: EventBooks) -> None:
        self._books = books

    def asked(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def over(self, event: Event, step: int) -> None: ...

    def reported(self, worker: int, report: Reported) -> None: ...

    def noted(self, worker: int, step: int, row: dict[str, Any]) -> None:
        self._books.noted(worker, step, row)


def free_timeline(replicas: int, shards: int) -> Timeline:
    """Return a clock on which nothing takes time: it only says who can go on."""
    workers = replicas * shards
    compute = ComputeModel(math.inf, (1.0,) * workers)
    network = NETWORK.choose("star").network(workers)
    return Timeline(network, (replicas, shards), Ring(), compute, carrier=FreeCarrier(network))
