"""A recorded run, read once and priced under many networks.

What it asked for is handed to the same clocks, ledger and writers that the run itself used, so the times are those of a
full run, bit for bit.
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
from simdist.communication.event_log import Transcript
from simdist.communication.ledger import Entry, Ledger
from simdist.compat.recordings import lacks_costs
from simdist.engines.event.step_replay import StepReplay
from simdist.errors import InputError
from simdist.network.network import Network
from simdist.results.io.perfetto import PerfettoTrace
from simdist.results.io.program_file import ProgramFile, read_program
from simdist.results.io.recorder import mean_times
from simdist.results.io.retimed_tables import LedgerTable, StepsTable
from simdist.results.io.schemas import Summary, read_json
from simdist.results.io.step_columns import TIMES
from simdist.runs.clock_builders import build_link_traffic, build_pricer, build_timeline
from simdist.runs.event.accounting import ByStep
from simdist.runs.lockstep.trace_export import TraceDrawing
from simdist.runs.retime.inputs import recorded_steps
from simdist.scenario.timing_config import Conditions
from simdist.timing.lockstep_clock import LockstepClock, StepTimes, collective_times
from simdist.timing.step_time import StepPricer


@dataclass(frozen=True)
class Priced:
    """A run under one network.

    Attributes:
        columns: of ``steps.parquet``, in place of the run's own.
        table: the ledger; ``times`` are start and end of its rows, shape [2, rows].
        sha256: the ledger's hash.
        trace: the first steps, where they were drawn.
        network: built from ``conditions``.
        transfers: see :meth:`simdist.communication.ledger.Ledger.count_transfers`.
    """

    columns: dict[str, list[Any]]
    table: LedgerTable
    times: NDArray[np.float64]
    sha256: str
    trace: PerfettoTrace | None
    conditions: Conditions
    network: Network
    transfers: Sequence[tuple[Entry, int]]

    def count_link_bytes(self, key: str = "bandwidth") -> float | None:
        """Return the bytes per step that cross the links of ``network.<key>``; None if it controls no link."""
        traffic = build_link_traffic(self.conditions, self.network, key)
        return traffic.count_per_step(self.transfers, len(self.columns["simulated_seconds"]))


class RecordedRun(ABC):
    """A finished run, to be priced under many networks.

    Attributes:
        steps: its ``steps.parquet``.
        summary: its ``summary.json``.
        without_prices: see :func:`simdist.compat.recordings.lacks_costs`.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.steps = StepsTable(folder / "steps.parquet")
        self.summary = {"steps": len(self.steps.numbers), **read_json(folder / "summary.json", Summary)}
        self.without_prices = False

    def check(self, steps: int) -> None:
        """Raise InputError unless so many steps are in ``steps.parquet``, too."""
        if steps != len(self.steps.numbers):
            raise InputError(
                f"{self.folder} is damaged: program.json has {steps} steps, but steps.parquet "
                f"{len(self.steps.numbers)}; run the scenario again"
            )

    @abstractmethod
    def price(self, conditions: Conditions, traced: bool) -> Priced:
        """Return the run under the network, compute and overlap of some conditions.

        Raises:
            InputError: when the network does not fit the workers.
        """

    @property
    def own_seconds(self) -> float:
        """The simulated seconds that the run itself took."""
        return float(self.summary["simulated_seconds"])

    @abstractmethod
    def seconds(self, conditions: Conditions) -> float:
        """Return the run's simulated seconds under other conditions."""

    def summary_of(self, priced: Priced) -> dict[str, Any]:
        """Return what ``summary.json`` says of the run under another network."""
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


def read_recorded(folder: Path, conditions: Conditions) -> RecordedRun:
    """Return a finished run.

    Args:
        conditions: as :func:`simdist.runs.retime.inputs.conditions_of` returns it.

    Raises:
        InputError: when the folder holds none, or one that cannot be priced again.
    """
    recording = read_program(folder / "program.json")
    if isinstance(recording, ProgramFile):
        return RecordedSteps(folder, conditions)
    return RecordedTurns(folder, recording)


@dataclass(frozen=True)
class _Booked:
    """What one choice of plans puts into the ledger: the same for all networks that lead to it; ``sent`` per step."""

    table: LedgerTable
    sha256: str
    sent: list[int]
    transfers: Sequence[tuple[Entry, int]]


class RecordedSteps(RecordedRun):
    """A run whose workers all asked for the same."""

    def __init__(self, folder: Path, conditions: Conditions) -> None:
        super().__init__(folder)
        self._program = recorded_steps(folder, conditions)
        self._structures = list(dict.fromkeys(self._program))
        self.without_prices = lacks_costs(self._structures)
        self._booked: dict[tuple[object, ...], _Booked] = {}
        self.check(len(self._program))

    def price(self, conditions: Conditions, traced: bool) -> Priced:
        pricer = build_pricer(conditions)
        clock = LockstepClock(pricer)
        times = [clock.advance(ops) for ops in self._program]
        booked = self._book(conditions, pricer)
        columns: dict[str, list[Any]] = {name: [getattr(one, name) for one in times] for name in TIMES}
        columns["sent_bytes_total"] = list(accumulate(booked.sent))
        columns["sent_bytes_per_worker"] = [size / conditions.workers for size in booked.sent]
        trace = self._draw(pricer, times) if traced else None
        spans = self._ledger_times(times)
        return Priced(columns, booked.table, spans, booked.sha256, trace, conditions, pricer.network, booked.transfers)

    def seconds(self, conditions: Conditions) -> float:
        clock = LockstepClock(build_pricer(conditions))
        return [0.0, *(clock.advance(ops).simulated_seconds for ops in self._program)][-1]

    def _draw(self, pricer: StepPricer, times: Sequence[StepTimes]) -> PerfettoTrace:
        trace = PerfettoTrace(pricer.network.workers)
        drawing = TraceDrawing(trace, pricer)
        for step, ops, one in zip(self.steps.numbers, self._program, times, strict=True):
            drawing.add(step, ops, one)
        return trace

    def _book(self, conditions: Conditions, pricer: StepPricer) -> _Booked:
        """Book the run under the plans that the pricer chooses; networks seldom change these."""
        plans = tuple(pricer.plans(ops) for ops in self._structures)
        if plans not in self._booked:
            ledger = Ledger(conditions.mesh.shape, pricer.plans)
            for step, ops in zip(self.steps.numbers, self._program, strict=True):
                ledger.add_step(step, ops, repeat((0.0, 0.0), _collectives(ops)))
            sent = [ledger.step_bytes(ops) for ops in self._program]
            if sum(sent) >= 2**63:
                raise InputError(
                    f"{self.folder / 'program.json'} is damaged ({sum(sent):.1e} bytes sent); run the scenario again"
                )
            self._booked[plans] = _Booked(LedgerTable(ledger), ledger.sha256(), sent, ledger.count_transfers())
        return self._booked[plans]

    def _ledger_times(self, times: Sequence[StepTimes]) -> NDArray[np.float64]:
        relative: dict[int, NDArray[np.float64]] = {}  # by the timing's id: most steps share one
        parts = []
        for ops, one in zip(self._program, times, strict=True):
            key = id(one.timing)
            if key not in relative:
                pairs = list(collective_times(ops, replace(one, start=0.0)))
                relative[key] = np.array(pairs, dtype=np.float64).reshape(-1, 2).T
            parts.append(one.start + relative[key])
        return np.concatenate(parts, axis=1)


def _collectives(ops: StepOps) -> int:
    return sum(isinstance(op, CollectiveOp) for wave in ops for op in wave)


class RecordedTurns(RecordedRun):
    """A run whose workers talked at different times, and to whom it did not matter when."""

    def __init__(self, folder: Path, transcript: Transcript) -> None:
        super().__init__(folder)
        self._transcript = transcript

    def price(self, conditions: Conditions, traced: bool) -> Priced:
        columns: dict[str, list[Any]] = {name: [] for name in (*TIMES, "sent_bytes_total", "sent_bytes_per_worker")}

        def add_row(sent: int, row: dict[str, Any]) -> None:
            for name in TIMES:
                columns[name].append(row.get(name))
            columns["sent_bytes_total"].append(sent + ([0] + columns["sent_bytes_total"])[-1])
            columns["sent_bytes_per_worker"].append(sent / conditions.workers)

        timeline, pricer = build_timeline(conditions), build_pricer(conditions)
        ledger = Ledger(conditions.mesh.shape, pricer.plans)
        books = ByStep(ledger, timeline, conditions.workers, add_row)
        replay = StepReplay(timeline, books, self._transcript)
        if self.summary.get("status") == "stopped":
            books.last = len(self.steps.numbers)
            replay.run_out()
        else:
            replay.run()
        trace = PerfettoTrace(conditions.workers) if traced else None
        books.finish(trace)
        self.check(books.step)
        table = ledger.columns()
        times = np.array([table["start_seconds"], table["end_seconds"]], dtype=np.float64)
        return Priced(
            columns,
            LedgerTable(ledger),
            times,
            ledger.sha256(),
            trace,
            conditions,
            pricer.network,
            ledger.count_transfers(),
        )

    def seconds(self, conditions: Conditions) -> float:
        return float(self.price(conditions, traced=False).columns["simulated_seconds"][-1])
