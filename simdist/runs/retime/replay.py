"""Replay of a recorded run under different network, compute or overlap settings.

The recorded operations go through the same clocks, transfer log and writers as in training, so the simulated times are
bitwise identical to those of a full run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, repeat
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from simdist.communication.descriptors import CollectiveOp, StepOps
from simdist.communication.event_log import EventLog
from simdist.communication.ledger import Ledger, LedgerEntry
from simdist.compat.recordings import lacks_costs
from simdist.engines.event.step_replay import StepReplay
from simdist.errors import InputError
from simdist.network.network import Network
from simdist.results.io.operation_log import ProgramFile, read_program
from simdist.results.io.perfetto import PerfettoTrace
from simdist.results.io.recorder import mean_times
from simdist.results.io.retimed_tables import LedgerTable, StepsTable
from simdist.results.io.schemas import Summary, read_json
from simdist.results.io.step_columns import TIME_COLUMNS
from simdist.runs.event.accounting import StepAccounting
from simdist.runs.lockstep.trace_export import StepTracer
from simdist.runs.retime.inputs import read_recorded_steps
from simdist.runs.timing_builders import build_link_traffic, build_step_simulator, build_timeline
from simdist.scenario.timing_config import Conditions
from simdist.timing.lockstep_clock import LockstepClock, StepTimes, collective_times
from simdist.timing.step_time import StepSimulator


@dataclass(frozen=True)
class ReplayResult:
    """The result of replaying a run under one set of timing settings.

    Attributes:
        columns: the ``steps.parquet`` columns that replace those of the original run.
        table: the ledger, a log with one row per transfer.
        times: the start and end time of each ledger row, with shape [2, rows].
        sha256: the ledger's hash.
        trace: a trace of the first steps, if requested.
        network: the network that the run was replayed on.
        transfers: (ledger entry, number of rows) for each group of rows that send the same messages.
    """

    columns: dict[str, list[Any]]
    table: LedgerTable
    times: NDArray[np.float64]
    sha256: str
    trace: PerfettoTrace | None
    conditions: Conditions
    network: Network
    transfers: Sequence[tuple[LedgerEntry, int]]

    def count_link_bytes(self, key: str = "bandwidth") -> float | None:
        """Return the bytes per step on the links whose rate is ``network.<key>``; None if there are no such links."""
        traffic = build_link_traffic(self.conditions, self.network, key)
        return traffic.count_per_step(self.transfers, len(self.columns["simulated_seconds"]))


class RecordedRun(ABC):
    """A finished run that is loaded once and can be replayed under many timing settings.

    Attributes:
        steps: the run's ``steps.parquet``.
        summary: the run's ``summary.json``.
        missing_costs: whether the recording lacks compute costs; see :func:`simdist.compat.recordings.lacks_costs`.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.steps = StepsTable(folder / "steps.parquet")
        self.summary = {"steps": len(self.steps.step_numbers), **read_json(folder / "summary.json", Summary)}
        self.missing_costs = False

    def check_step_count(self, steps: int) -> None:
        """Raise InputError unless ``steps.parquet`` has exactly ``steps`` rows."""
        if steps != len(self.steps.step_numbers):
            raise InputError(
                f"{self.folder} is damaged: program.json has {steps} steps, but steps.parquet has "
                f"{len(self.steps.step_numbers)}; run the scenario again"
            )

    @abstractmethod
    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        """Replay the run under the network, compute and overlap settings in ``conditions``.

        Raises:
            InputError: if the network does not match the workers.
        """

    @property
    def original_seconds(self) -> float:
        """The simulated duration of the original run, in seconds."""
        return float(self.summary["simulated_seconds"])

    @abstractmethod
    def simulate_seconds(self, conditions: Conditions) -> float:
        """Return the run's simulated duration under ``conditions``, in seconds."""

    def summarize(self, priced: ReplayResult) -> dict[str, Any]:
        """Return the contents of ``summary.json`` for a replay of the run under other timing settings."""
        seconds, sent = priced.columns["simulated_seconds"], priced.columns["sent_bytes_per_worker"]
        return {
            **self.summary,
            "simulated_seconds": seconds[-1] if seconds else 0.0,
            **mean_times(priced.columns),
            "bottleneck_bytes_per_step": priced.count_link_bytes(),
            "sent_bytes_total": (priced.columns["sent_bytes_total"] or [0])[-1],
            "sent_bytes_per_worker_per_step": sum(sent) / max(1, len(sent)),
            "ledger_sha256": priced.sha256,
        }


def load_recorded_run(folder: Path, conditions: Conditions) -> RecordedRun:
    """Load a finished run so that it can be re-simulated under other network, compute or overlap settings.

    Args:
        conditions: the run's timing settings, from :func:`simdist.runs.retime.inputs.read_timing_config`.

    Raises:
        InputError: if ``folder`` does not contain a run that can be re-simulated.
    """
    recording = read_program(folder / "program.json")
    if isinstance(recording, ProgramFile):
        return RecordedLockstepRun(folder, conditions)
    return RecordedEventRun(folder, recording)


@dataclass(frozen=True)
class _CachedLedger:
    """The transfer log and bytes per step for one choice of collective algorithms, reused across networks."""

    table: LedgerTable
    sha256: str
    sent: list[int]
    transfers: Sequence[tuple[LedgerEntry, int]]


class RecordedLockstepRun(RecordedRun):
    """A recorded run whose workers all issued the same operations, ready for replay on other networks."""

    def __init__(self, folder: Path, conditions: Conditions) -> None:
        super().__init__(folder)
        self._program = read_recorded_steps(folder, conditions)
        self._structures = list(dict.fromkeys(self._program))
        self.missing_costs = lacks_costs(self._structures)
        self._ledgers: dict[tuple[object, ...], _CachedLedger] = {}
        self.check_step_count(len(self._program))

    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        pricer = build_step_simulator(conditions)
        clock = LockstepClock(pricer)
        times = [clock.advance(ops) for ops in self._program]
        cached = self._build_ledger(conditions, pricer)
        columns: dict[str, list[Any]] = {name: [getattr(timing, name) for timing in times] for name in TIME_COLUMNS}
        columns["sent_bytes_total"] = list(accumulate(cached.sent))
        columns["sent_bytes_per_worker"] = [size / conditions.workers for size in cached.sent]
        trace = self._build_trace(pricer, times) if traced else None
        spans = self._ledger_times(times)
        return ReplayResult(
            columns, cached.table, spans, cached.sha256, trace, conditions, pricer.network, cached.transfers
        )

    def simulate_seconds(self, conditions: Conditions) -> float:
        clock = LockstepClock(build_step_simulator(conditions))
        return [0.0, *(clock.advance(ops).simulated_seconds for ops in self._program)][-1]

    def _build_trace(self, pricer: StepSimulator, times: Sequence[StepTimes]) -> PerfettoTrace:
        trace = PerfettoTrace(pricer.network.workers)
        tracer = StepTracer(trace, pricer)
        for step, ops, timing in zip(self.steps.step_numbers, self._program, times, strict=True):
            tracer.add(step, ops, timing)
        return trace

    def _build_ledger(self, conditions: Conditions, pricer: StepSimulator) -> _CachedLedger:
        """Build the transfer log for the collective algorithms that the step simulator ``pricer`` selects.

        The result is cached, because most networks select the same algorithms.
        """
        plans = tuple(pricer.plans(ops) for ops in self._structures)
        if plans not in self._ledgers:
            ledger = Ledger(conditions.mesh.shape, pricer.plans)
            for step, ops in zip(self.steps.step_numbers, self._program, strict=True):
                ledger.add_step(step, ops, repeat((0.0, 0.0), _count_collectives(ops)))
            sent = [ledger.step_bytes(ops) for ops in self._program]
            if sum(sent) >= 2**63:
                raise InputError(
                    f"{self.folder / 'program.json'} is damaged ({sum(sent):.1e} bytes sent); run the scenario again"
                )
            self._ledgers[plans] = _CachedLedger(LedgerTable(ledger), ledger.sha256(), sent, ledger.count_transfers())
        return self._ledgers[plans]

    def _ledger_times(self, times: Sequence[StepTimes]) -> NDArray[np.float64]:
        relative: dict[int, NDArray[np.float64]] = {}  # keyed by id(timing), which most steps share
        parts = []
        for ops, step_times in zip(self._program, times, strict=True):
            key = id(step_times.timing)
            if key not in relative:
                pairs = list(collective_times(ops, replace(step_times, start=0.0)))
                relative[key] = np.array(pairs, dtype=np.float64).reshape(-1, 2).T
            parts.append(step_times.start + relative[key])
        return np.concatenate(parts, axis=1)


def _count_collectives(ops: StepOps) -> int:
    return sum(isinstance(op, CollectiveOp) for wave in ops for op in wave)


class RecordedEventRun(RecordedRun):
    """A recorded run whose workers issued different operations, and whose results do not depend on timing."""

    def __init__(self, folder: Path, transcript: EventLog) -> None:
        super().__init__(folder)
        self._transcript = transcript

    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        columns: dict[str, list[Any]] = {
            name: [] for name in (*TIME_COLUMNS, "sent_bytes_total", "sent_bytes_per_worker")
        }

        def add_row(sent: int, row: dict[str, Any]) -> None:
            for name in TIME_COLUMNS:
                columns[name].append(row.get(name))
            columns["sent_bytes_total"].append(sent + ([0] + columns["sent_bytes_total"])[-1])
            columns["sent_bytes_per_worker"].append(sent / conditions.workers)

        timeline, pricer = build_timeline(conditions), build_step_simulator(conditions)
        ledger = Ledger(conditions.mesh.shape, pricer.plans)
        accounting = StepAccounting(ledger, timeline, conditions.workers, add_row)
        replay = StepReplay(timeline, accounting, self._transcript)
        if self.summary.get("status") == "stopped":
            accounting.last_step = len(self.steps.step_numbers)
            replay.run_incomplete_steps()
        else:
            replay.run()
        trace = PerfettoTrace(conditions.workers) if traced else None
        accounting.finish(trace)
        self.check_step_count(accounting.step)
        table = ledger.columns()
        times = np.array([table["start_seconds"], table["end_seconds"]], dtype=np.float64)
        return ReplayResult(
            columns,
            LedgerTable(ledger),
            times,
            ledger.sha256(),
            trace,
            conditions,
            pricer.network,
            ledger.count_transfers(),
        )

    def simulate_seconds(self, conditions: Conditions) -> float:
        return float(self.replay(conditions, traced=False).columns["simulated_seconds"][-1])
