"""Replay of a recorded run under different network, compute or overlap settings.

The recorded operations go through the same clocks, transfer log and writers as in training, so the simulated times are
bitwise identical to those of a full run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, repeat
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.event_log import WARMUP_COLUMN, EventLog
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.timing.lockstep_clock import StepTimes, collective_times
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.runs.mesh_history import MeshTraffic, list_former_conditions
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import RoutingCache, open_recording, replay
from simdist._src.runs.replay.lockstep import LockstepReplay, LockstepSteps
from simdist._src.runs.replay.recording import Replay
from simdist._src.runs.retime.inputs import check_roots, check_workers, read_repeated_steps, was_launched
from simdist._src.runs.retime.launch_headline import summarize_steps
from simdist._src.runs.retime.launch_shares import assess_caveats, assess_memory
from simdist._src.runs.retime.replay_result import ReplayResult as ReplayResult
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.migration.recordings import lacks_costs
from simdist._src.runs.storage.operation_log import ProgramFile, Recording, read_program
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.retimed_tables import LedgerTable, StepsTable
from simdist._src.runs.storage.schemas import Summary, read_json, read_numeric_column, read_table
from simdist._src.runs.storage.steady_steps import SteadySteps
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import replace_buckets, summarize_buckets


class RecordedRun(ABC):
    """A finished run that is loaded once and can be replayed under many timing settings.

    Attributes:
        steps: the run's ``steps.parquet``.
        summary: the run's ``summary.json``.
        missing_costs: whether the recording lacks compute costs; see :func:`lacks_costs`.
    """

    _finder: BottleneckFinder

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

    def prepare_bottleneck_search(self, priced: ReplayResult) -> Callable[[], Bottleneck]:
        """Return a function that finds what limits the step time of a replay, on the run's last mesh."""
        return self._finder.prepare_search(priced.conditions, priced.replayed, priced.traffic[-1].shared, priced.ledger)

    def summarize(self, priced: ReplayResult) -> dict[str, Any]:
        """Return the contents of ``summary.json`` for a replay of the run under other timing settings."""
        summary = replace_buckets(self.summary, {}) | priced.summarize()
        if memory := summary.get("peak_memory"):
            summary["peak_memory"] = assess_memory(memory, priced.conditions.compute)
        if "caveats" in summary:
            summary["caveats"] = assess_caveats(summary, priced.conditions)
        return summary


def load_recorded_run(folder: Path, conditions: Conditions, overridden: Collection[str] = ()) -> RecordedRun:
    """Load a finished run so that it can be re-simulated under other network, compute or overlap settings.

    Args:
        conditions: the run's timing settings, from :func:`simdist._src.runs.retime.inputs.read_timing_config`.
        overridden: the dotted keys that replays will change, for the steps on former meshes too.

    Raises:
        InputError: if ``folder`` does not contain a run that can be re-simulated.
    """
    if "repetition" in read_json(folder / "summary.json", Summary):
        return RecordedImportedRun(folder, conditions)
    recording = read_program(folder / "program.json")
    if isinstance(recording, EventLog):
        check_workers(folder, recording, conditions)
    elif recording.is_cycle:
        check_roots(folder, recording.ops(), conditions)
    else:
        return RecordedLockstepRun(folder, recording, conditions, overridden)
    return RecordedEventRun(folder, recording)


@dataclass(frozen=True)
class _CachedLedger:
    """The transfer log and bytes per step for one choice of collective algorithms, reused across networks."""

    ledger: Ledger
    table: LedgerTable
    sha256: str
    columns: dict[str, list[Any]]
    #: The grouped transfers on each mesh.
    transfers: list[Sequence[tuple[LedgerEntry, int]]]


class _Phase(NamedTuple):
    """The consecutive steps that ran on one mesh, with the settings and the result of their replay."""

    program: list[StepOps]
    conditions: Conditions
    replayed: LockstepReplay
    shared: SharedResults


class RecordedLockstepRun(RecordedRun):
    """A recorded run whose workers all issued the same operations, ready for replay on other networks."""

    def __init__(
        self, folder: Path, recording: ProgramFile, conditions: Conditions, overridden: Collection[str]
    ) -> None:
        super().__init__(folder)
        self._program, self._parts = recording.ops(), recording.split_by_mesh()
        self._recordings = list(map(LockstepSteps, self._parts))
        self._finder = BottleneckFinder(self._recordings[-1], self.summary)
        self._structures = [list({id(ops): ops for ops in part}.values()) for part in self._parts]
        self._changes, self._overridden = recording.mesh_changes, overridden
        for structures, mesh_conditions in zip(self._structures, self._list_conditions(conditions, ()), strict=True):
            check_roots(folder, structures, mesh_conditions)
        self.missing_costs = lacks_costs([ops for structures in self._structures for ops in structures])
        self._ledgers: dict[tuple[object, ...], _CachedLedger] = {}
        self._caches = [RoutingCache() for _ in self._parts]
        self.check_step_count(len(self._program))

    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        phases, trace = self._replay_phases(conditions, traced)
        times = [step for phase in phases for step in phase.replayed.times]
        cached = self._build_ledger(phases)
        columns = {name: [getattr(timing, name) for timing in times] for name in TIME_COLUMNS} | cached.columns
        traffic = [
            MeshTraffic(phase.conditions, phase.replayed.network, transfers, phase.shared)
            for phase, transfers in zip(phases, cached.transfers, strict=True)
        ]
        buckets = summarize_buckets(phases[-1].replayed.buckets)  # the phases share a clock
        result = ReplayResult(
            columns, cached.table, self._ledger_times(times), cached.sha256, trace, conditions, traffic, buckets
        )
        return result if len(phases) > 1 else replace(result, replayed=phases[0].replayed, ledger=cached.ledger)

    def trace_steps(self, conditions: Conditions, steps: int) -> PerfettoTrace:
        """Return the timeline of a replay that ends after at most ``steps`` steps on the run's first mesh."""
        first = self._list_conditions(conditions, self._overridden)[0]
        trace = PerfettoTrace(first.workers)
        replay(LockstepSteps(self._parts[0][:steps]), first, trace=trace)
        return trace

    def _list_conditions(self, latest: Conditions, overridden: Collection[str]) -> list[Conditions]:
        former = list_former_conditions(self._changes, latest.to_dict(), overridden) if self._changes else []
        return [*former, latest]

    def _replay_phases(self, latest: Conditions, traced: bool) -> tuple[list[_Phase], PerfettoTrace | None]:
        """Replay the steps on each mesh in turn, and trace those on the first."""
        all_conditions = self._list_conditions(latest, self._overridden)
        trace = PerfettoTrace(all_conditions[0].workers) if traced else None
        phases: list[_Phase] = []
        for program, recording, conditions, cache in zip(
            self._parts, self._recordings, all_conditions, self._caches, strict=True
        ):
            options = {"after": phases[-1].replayed} if phases else {"trace": trace}
            shared = cache.get(conditions)
            replayed = replay(recording, conditions, shared=shared, **options)
            assert isinstance(replayed, LockstepReplay)
            phases.append(_Phase(program, conditions, replayed, shared))
        return phases, trace

    def _build_ledger(self, phases: Sequence[_Phase]) -> _CachedLedger:
        """Build the transfer log for the collective algorithms that the step simulators of ``phases`` select.

        The result is cached, because most networks select the same algorithms.
        """
        plans = tuple(
            phase.replayed.plans(ops) for phase, some in zip(phases, self._structures, strict=True) for ops in some
        )
        if plans not in self._ledgers:
            ledger = Ledger(phases[0].conditions.mesh.shape, phases[0].replayed.plans)
            steps, sent, per_worker = iter(self.steps.step_numbers), [], []
            transfers: list[Sequence[tuple[LedgerEntry, int]]] = []
            for program, conditions, replayed, _ in phases:
                ledger.change_mesh(conditions.mesh.shape, replayed.plans)
                for ops in program:
                    ledger.add_step(next(steps), ops, repeat((0.0, 0.0), len(ledger.list_entries(ops))))
                    sent.append(ledger.step_bytes(ops))
                    per_worker.append(sent[-1] / conditions.workers)
                transfers.append(ledger.count_transfers())
            if sum(sent) >= 2**63:
                raise InputError(
                    f"{self.folder / 'program.json'} is damaged ({sum(sent):.1e} bytes sent); run the scenario again"
                )
            columns: dict[str, Any] = {"sent_bytes_total": list(accumulate(sent)), "sent_bytes_per_worker": per_worker}
            self._ledgers[plans] = _CachedLedger(ledger, LedgerTable(ledger), ledger.sha256(), columns, transfers)
        return self._ledgers[plans]

    def _ledger_times(self, times: Sequence[StepTimes]) -> NDArray[np.float64]:
        relative: dict[int, NDArray[np.float64]] = {}  # keyed by id(timing), which most steps share
        parts = []
        for ops, step_times in zip(self._program, times, strict=True):
            key = id(step_times.timing)
            if key not in relative:
                pairs = list(collective_times(ops, replace(step_times, start=0.0)))
                relative[key] = np.array(pairs, dtype=np.float64).reshape(-1, 2).T
            parts.append(relative[key])
        starts = np.repeat([step_times.start for step_times in times], [part.shape[1] for part in parts])
        absolute: NDArray[np.float64] = starts + np.concatenate(parts, axis=1)
        return absolute


class RecordedEventRun(RecordedRun):
    """A recorded run whose workers issued different operations, or the steady period of a plan."""

    def __init__(self, folder: Path, transcript: Recording) -> None:
        super().__init__(folder)
        self._recording = open_recording(transcript)
        self._finder = BottleneckFinder(self._recording, self.summary)
        self._launched = was_launched(folder)
        self._warmup = _read_warmup(folder / "steps.parquet") if self._launched else []
        self._cache = RoutingCache()

    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        trace = PerfettoTrace(conditions.workers, by_step=self._launched) if traced else None
        replayed = self._replay(conditions, trace)
        ledger = replayed.ledger
        table = ledger.columns()
        times = np.array([table["start_seconds"], table["end_seconds"]], dtype=np.float64)
        sent = replayed.list_sent()
        columns: dict[str, Any] = dict(replayed.columns)
        columns["sent_bytes_total"] = list(accumulate(sent))
        columns["sent_bytes_per_worker"] = [size / conditions.workers for size in sent]
        traffic = MeshTraffic(conditions, replayed.network, ledger.count_transfers())
        transfers = LedgerTable(ledger), times, ledger.sha256()
        buckets = summarize_buckets(replayed.buckets)
        result = ReplayResult(columns, *transfers, trace, conditions, [traffic], buckets, replayed=replayed)
        if self._recording.is_cycle and not replayed.is_settled:
            return replace(result, headline={"estimated_error": replayed.error_seconds / replayed.seconds})
        if not self._launched:
            return result
        rows = [dict(zip(TIME_COLUMNS, row, strict=True)) for row in zip(*replayed.columns.values(), strict=True)]
        for row, count in zip(rows, self._warmup, strict=False):
            row[WARMUP_COLUMN] = count
        headline = summarize_steps(rows, ledger)
        steady = SteadySteps(**headline["steady_steps"])
        traffic = MeshTraffic(conditions, replayed.network, ledger.count_transfers(steady.weigh))
        return replace(result, headline=headline, steady=(steady, traffic))

    def _replay(self, conditions: Conditions, trace: PerfettoTrace | None) -> Replay:
        is_cut_off = self.summary.get("status") in ("stopped", "interrupted", "failed", "diverged")
        last_step = len(self.steps.step_numbers) if is_cut_off else None
        replayed = self._cache.replay(
            self._recording, conditions, trace=trace, last_step=last_step, is_cut_off=is_cut_off
        )
        self.check_step_count(len(replayed.columns["simulated_seconds"]))
        return replayed


def _read_warmup(path: Path) -> list[float]:
    """Return the number of warm-up steps that each step of a launch stands for; nothing if it had no warm-up."""
    table = read_table(path)
    if WARMUP_COLUMN not in table.column_names:
        return []
    return list(np.nan_to_num(read_numeric_column(path, table, WARMUP_COLUMN)))


class RecordedImportedRun(RecordedRun):
    """A plan with imported losses, whose few recorded steps stand for all."""

    def __init__(self, folder: Path, conditions: Conditions) -> None:
        super().__init__(folder)
        self._repeated = read_repeated_steps(folder, conditions, self.summary)
        self._finder = BottleneckFinder(self._repeated.recording, self.summary)
        self.check_step_count(self.summary["steps"])

    def replay(self, conditions: Conditions, traced: bool) -> ReplayResult:
        return self._repeated.replay(conditions, traced)
