"""The rows, ledger and trace of a launched script, built from the steps that its ranks record."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import ComputeOp, StepOps, StreamOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.compute.roofline import check_units
from simdist._src.engines.event.step_replay import StepReplay
from simdist._src.extras.launcher.protocol import Caveat, StepRecord
from simdist._src.runs.event.accounting import StepAccounting
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.timing_builders import build_compute, build_step_simulator, build_timeline


class LaunchRecord:
    """Simulates the time of the ranks' steps as they arrive, with the loop that ``simdist retime`` uses.

    Args:
        add_row: Called with each row of ``steps.parquet``.
        started: The monotonic time at which the launch began; by default, now.

    Attributes:
        log: The operations of all ranks.
        step_counts: The number of steps in the log, by rank.
        caveats: The caveats of each step, by rank.
    """

    def __init__(
        self, conditions: Conditions, add_row: Callable[[dict[str, Any]], None], started: float | None = None
    ) -> None:
        workers = conditions.workers
        timeline = build_timeline(conditions)
        self._compute = build_compute(conditions)
        self._passes = tuple[ComputeOp, ...]()
        check_units(self._compute.profile or {}, [""], self._compute.source)
        self.simulator = build_step_simulator(conditions, self._compute)
        self.log = EventLog(workers)
        self.ledger = Ledger(conditions.mesh.shape, self.simulator.plans)
        self.accounting = StepAccounting(self.ledger, timeline, workers, self._complete_row)
        self.step_counts = [0] * workers
        self._replay = StepReplay(timeline, self.accounting, self.log)
        self._add_row = add_row
        self._structures: dict[tuple[int, int], list[int]] = {}
        #: Each rank's latest step. It is held back, because operations after the last step are added to it.
        self._latest: dict[int, tuple[list[int], dict[str, float]]] = {}
        #: If that step ends with a cleanup, the kinds of the cleanup's communication, and the step without it.
        self._cleanups: dict[int, tuple[tuple[type, ...], list[int]]] = {}
        self._sent = 0
        self.caveats: list[list[tuple[Caveat, ...]]] = [[] for _ in range(workers)]
        self._structure_caveats: dict[tuple[int, int], tuple[Caveat, ...]] = {}
        self.started = time.monotonic() if started is None else started

    @property
    def wall_seconds(self) -> float:
        return time.monotonic() - self.started

    def add(self, record: StepRecord) -> None:
        """Record one rank's step, and simulate all steps that are now complete."""
        rank = record.rank
        key = (record.rank if record.owner is None else record.owner, record.structure)
        if record.waves is not None:
            self._structures[key] = self._intern(record.waves)
            self._structure_caveats[key] = record.caveats
        waves = self._structures[key]
        metrics = record.metrics
        if record.late_metrics:
            earlier, earlier_metrics = self._latest[rank]
            self._latest[rank] = earlier, record.late_metrics | earlier_metrics
        if not record.trains and rank in self._latest:
            earlier, earlier_metrics = self._latest.pop(rank)
            kinds = tuple(type(op) for *ops, _ in self._look_up(waves) for op in ops if not isinstance(op, ComputeOp))
            if record.is_cleanup and kinds:
                self._cleanups[rank] = kinds, earlier
            waves = [*earlier, *self._intern(join_streams(self._look_up(earlier), self._look_up(waves)))]
            metrics = metrics | earlier_metrics
            self.caveats[rank][-1] += self._structure_caveats[key]
        else:
            self._cleanups.pop(rank, None)
            self.caveats[rank].append(self._structure_caveats[key])
        self._commit(rank)
        self._latest[rank] = waves, metrics
        self._replay.run()

    def finish(self, complete: bool) -> None:
        """Simulate the remaining steps. If the run is not ``complete``, keep those that all ranks have finished.

        Raises:
            DeadlockError: If the ranks would wait for each other on the simulated network.
        """
        # A cleanup would pass for a periodic synchronization. Unless all ranks share it, another's step may need it.
        if len(self._cleanups) == len(self.step_counts) and len({kinds for kinds, _ in self._cleanups.values()}) == 1:
            self._latest = {rank: (self._cleanups[rank][1], metrics) for rank, (_, metrics) in self._latest.items()}
        for rank in list(self._latest):
            with nullcontext() if complete else suppress(InputError):
                self._commit(rank)
        if complete:
            self.log.ended.update(range(len(self.step_counts)))
            self._replay.run()
        else:
            self.accounting.last_step = min(self.step_counts)
            self._replay.run_incomplete_steps()

    def _intern(self, waves: StepOps) -> list[int]:
        return list(map(self.log.intern_wave, waves))

    def _look_up(self, indices: list[int]) -> StepOps:
        return tuple(self.log.waves[index] for index in indices)

    def _commit(self, rank: int) -> None:
        if (latest := self._latest.pop(rank, None)) is not None:
            if self._compute.profile is not None:  # a step that the profile does not match must stay out of the log
                self._passes = self._compute.check_same_passes(self._look_up(latest[0]), self._passes)
            self.step_counts[rank] += 1
            # A report is indexed by the number of waves before it, so even an empty step needs a wave.
            self.log.wave_indices[rank].extend(latest[0] or self._intern(((StreamOp(),),)))
            self.log.add_reports(rank, [(self.step_counts[rank], latest[1])])

    def _complete_row(self, sent: int, row: dict[str, Any]) -> None:
        self._sent += sent
        sizes = {"sent_bytes_total": self._sent, "sent_bytes_per_worker": sent / len(self.step_counts)}
        self._add_row({**row, **sizes, "wall_seconds": self.wall_seconds})


def join_streams(first: StepOps, second: StepOps) -> StepOps:
    """Return the waves that continue ``first`` with ``second`` in one step, after all streams of ``first``."""
    if not second:
        return ()
    waves: list[Any] = [(StreamOp(lane="own", after=tuple(range(1, len(first) + 1))),)]
    for distance, (*ops, place) in enumerate(second, 1):
        assert isinstance(place, StreamOp)
        waves.append((*ops, place if place.after else replace(place, after=(distance,))))
    return tuple(waves)
