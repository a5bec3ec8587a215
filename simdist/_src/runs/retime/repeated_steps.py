"""Bytes and times of a long run, from a recording of a few of its steps and the way in which they repeat.

The traced period is repeated until its times repeat too. A ledger row then stands for ``repeats`` transfers: its sent
bytes cover all of them, and its other columns the first. With random peers, stragglers or times that never settle, the
run is estimated from its first steps, and the summary has ``estimated_from_steps`` and ``estimated_error``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, cast

import numpy as np

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.mesh_history import MeshTraffic
from simdist._src.runs.replay.core import RoutingCache, open_recording, replay
from simdist._src.runs.replay.lower_bound import check_lower_bound
from simdist._src.runs.replay.recording import ClockReplay, RecordedSteps, Replay
from simdist._src.runs.replay.steady_state import find_steady_state
from simdist._src.runs.retime.replay_result import ReplayResult
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.operation_log import Recording
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.retimed_tables import LedgerTable, to_byte_counts
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import summarize_buckets
from simdist._src.runs.timing_builders import build_step_simulator

#: Numbers of cycles after which the times may repeat. Each is a multiple of many smaller numbers.
_CYCLE_COUNTS = (1, 4, 12, 60, 240)
#: Times that never repeat are estimated from at least twice this many steps.
_SAMPLE_STEPS = 240
#: Relative difference up to which two intervals are equal.
_TOLERANCE = 1e-10
#: A step with more operations over all workers gets no trace, which would be most of the folder.
_MAX_TRACED_OPERATIONS = 3000


class RunTimes(NamedTuple):
    """The times of all steps of a run on one network.

    Attributes:
        sample: the number of steps that they are estimated from; None if they are exact.
        buckets: the entries of ``summary.json`` for ``overlap.buckets: auto``.
        error: the relative uncertainty of that sample, if it is known.
    """

    columns: dict[str, Column]
    sample: int | None
    buckets: Mapping[str, Any]
    error: float | None = None


class RepeatedSteps:
    """A run that is given by a recording and the repetition of some of its steps."""

    def __init__(self, recording: RecordedSteps | Recording | Sequence[StepOps], repetition: Repetition) -> None:
        self.recording = recording if isinstance(recording, RecordedSteps) else open_recording(recording)
        self.repetition = repetition
        self._cache = RoutingCache()

    def simulate_times(self, conditions: HasTimingConfig, simulator: StepSimulator | None = None) -> RunTimes:
        """Return the times of all steps."""
        times, rest, error = self._simulate_until_steady(conditions, simulator or self._build_simulator(conditions))
        columns = {name: rest.expand(np.array(times.columns[name])) for name in STEP_TIME_COLUMNS}
        columns["simulated_seconds"] = rest.expand_totals(np.array(times.columns["simulated_seconds"]))
        buckets = summarize_buckets(times.buckets, rest.count_occurrences)
        return RunTimes(columns, rest.period if rest.sampled else None, buckets, error)

    def estimate_ends(self, conditions: HasTimingConfig) -> Column:
        """Return the cumulative seconds of all steps: [steps]. An event-driven run repeats its recorded cycle."""
        if not isinstance(self.recording.stored, EventLog):
            return self.simulate_times(conditions).columns["simulated_seconds"]
        replayed = self._cache.replay(self.recording, conditions, shortcuts=True)
        return self.repetition.expand_totals(np.array(replayed.columns["simulated_seconds"]))

    def estimate_step_seconds(self, conditions: HasTimingConfig) -> float:
        """Return the mean seconds per step from the recorded steps alone, for searches over many networks."""
        ends = self._cache.replay(self.recording, conditions, shortcuts=True).columns["simulated_seconds"]
        weights = [self.repetition.count_occurrences(step) for step in range(1, len(ends) + 1)]
        return float(np.average(np.diff(ends, prepend=0.0), weights=weights))

    def replay(self, conditions: HasTimingConfig, traced: bool) -> ReplayResult:
        """Return the bytes and times of all steps. The ledger lists each transfer of the cycle once."""
        simulator = self._build_simulator(conditions)
        repetition = self.repetition
        is_traceable = self.recording.count_first_operations() * conditions.workers <= _MAX_TRACED_OPERATIONS
        trace = PerfettoTrace(conditions.workers) if traced and is_traceable else None
        recorded = replay(self.recording, conditions, simulator=simulator, trace=trace)
        ledger = recorded.ledger
        recorded_ends = np.array(recorded.columns["simulated_seconds"])
        columns, sample, buckets, error = self.simulate_times(conditions, simulator)
        table: dict[str, Any] = ledger.columns()
        steps = np.array(table["step"], dtype=np.int64)
        sent = np.zeros(len(recorded_ends), dtype=np.int64)
        np.add.at(sent, steps - 1, np.array(table["sent_bytes_total"], dtype=np.int64))
        total = sum(size * repetition.count_occurrences(step) for step, size in enumerate(sent.tolist(), 1))
        columns["sent_bytes_total"] = np.cumsum(repetition.expand(to_byte_counts(sent, total)))
        columns["sent_bytes_per_worker"] = repetition.expand(sent / conditions.workers)
        delays = columns["simulated_seconds"][repetition.locate(steps) - 1] - recorded_ends[steps - 1]
        times = np.array([table["start_seconds"], table["end_seconds"]]) + np.where(steps > repetition.end, delays, 0)
        traffic = MeshTraffic(conditions, simulator.network, ledger.count_transfers(repetition.count_occurrences))
        return ReplayResult(
            columns,
            LedgerTable(ledger, repetition),
            times,
            ledger.sha256(repr(tuple(repetition)) if repetition.added_steps else ""),
            trace,
            conditions,
            [traffic],
            buckets,
            {"sent_bytes_total": total, "estimated_from_steps": sample, "estimated_error": error},
            replayed=recorded,
        )

    def approximate_times(self, conditions: HasTimingConfig) -> RunTimes:
        """Return :meth:`simulate_times` faster, but not to the last bit."""
        return self.simulate_times(conditions, self._build_simulator(conditions, shortcuts=True))

    def _build_simulator(self, conditions: HasTimingConfig, shortcuts: bool = False) -> StepSimulator:
        return build_step_simulator(conditions, shared=self._cache.get(conditions), shortcuts=shortcuts)

    def _simulate_until_steady(
        self, conditions: HasTimingConfig, simulator: StepSimulator
    ) -> tuple[Replay, Repetition, float | None]:
        """Return the times of a shortened run, the repetition that extends them to the whole run, and its error."""
        after, period, repeats, sampled = self.repetition
        if sampled:  # the messages of two copies of a sample need not fit together
            return self._simulate(conditions, simulator, 1), self.repetition, None
        # Of four parts, the first settles and the last feels the end of the run.
        last = next(count for count in _CYCLE_COUNTS[1:] if count * period >= _SAMPLE_STEPS)
        counts = [count for count in _CYCLE_COUNTS if count == last or (count < last and simulator.is_stationary)]
        attempts = [range(count, 3 * count) for count in counts if 6 * count <= repeats]
        # Where link rates vary over time, no step stands for a later one.
        if attempts and not simulator.network.varies:

            def shorten(stop: int) -> int:
                return 4 * stop // 3 + repeats % (2 * stop // 3)

            steady = find_steady_state(
                lambda stop: self._simulate(conditions, simulator, shorten(stop)), period, attempts, _TOLERANCE, after
            )
            periods = steady.periods
            is_exact = steady.is_settled and simulator.is_stationary
            skipped = (repeats - shorten(periods.stop)) // len(periods)
            # The first step of these periods lasts from an end that was not compared.
            rest = Repetition(after + periods.start * period + 1, len(periods) * period, 1 + skipped, not is_exact)
            if is_exact:
                repeated = self.recording.repeat(self.repetition._replace(repeats=shorten(periods.stop)))
                check_lower_bound(repeated, steady.replayed, conditions, range(rest.after, rest.end))
            if is_exact or periods.start == last:
                # A sample in which no straggler occurs cannot show how uncertain it is.
                return steady.replayed, rest, None if steady.is_settled else steady.error / steady.seconds
        return self._simulate(conditions, simulator, repeats), Repetition(), None

    def _simulate(self, conditions: HasTimingConfig, simulator: StepSimulator, repeats: int) -> ClockReplay:
        """Simulate the run with the cycle ``repeats`` times."""
        repeated = self.recording.repeat(self.repetition._replace(repeats=repeats))
        return cast("ClockReplay", replay(repeated, conditions, simulator=simulator))
