"""The times of stored runs under other timing settings, simulated in memory."""

from __future__ import annotations

import hashlib
from bisect import bisect
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from simdist.communication.event_log import EventLog
from simdist.errors import InputError
from simdist.results.compare.budgets import merge_totals
from simdist.results.compare.timings import list_bandwidths
from simdist.results.io.repetition import get_repetition
from simdist.results.io.run_reader import Retiming, Run, StepColumns
from simdist.results.io.schemas import Column
from simdist.runs.replay.bandwidth_curve import BandwidthCurve
from simdist.runs.retime.inputs import read_repeated_steps, read_shown_config, reject_time_overflow
from simdist.runs.retime.repeated_steps import RepeatedSteps
from simdist.scenario.overrides import override
from simdist.scenario.timing_config import Conditions

#: An event-driven run with more waves over all workers is not retimed, because each bandwidth would take seconds.
MAX_WAVES = 200_000


class RunSimulator:
    """Retimes runs without writing anything. Runs with equal recordings, as seeds often are, share simulations.

    Every method raises InputError if the run cannot be retimed.
    """

    def __init__(self) -> None:
        self._settings: dict[Run, Conditions] = {}
        self._keys: dict[Run, Hashable] = {}
        self._recordings: dict[Hashable, RepeatedSteps] = {}
        self._times: dict[tuple[Hashable, str], tuple[dict[str, Column], int | None]] = {}

    def read_settings(self, run: Run) -> Conditions:
        """Return the timing settings under which a run is shown."""
        if run not in self._settings:
            self._settings[run] = read_shown_config(run)
        return self._settings[run]

    def read_recording(self, run: Run) -> RepeatedSteps:
        """Return the recorded steps of a run, or of its longest budget."""
        return self._recordings[self._identify(run)]

    def simulate(self, run: Run, changes: Mapping[str, Any]) -> StepColumns:
        """Return a run's columns with the times under the overrides ``changes``."""
        if run.budgets:
            ends = [self.simulate(budget, changes)["simulated_seconds"] for budget in run.budgets]
            return {**run.steps, "simulated_seconds": merge_totals(ends)}
        return {**run.steps, **self._simulate(run, changes)[0]}

    def simulate_curve(self, run: Run, changes: Mapping[str, Any], rates: Sequence[float]) -> dict[float, StepColumns]:
        """Return bandwidth -> a run's columns, of which only ``simulated_seconds`` follows the overrides.

        A bandwidth is not simulated if the run's duration there lies on a straight line in 1 / bandwidth.
        """
        ends: dict[float, Column] = {}

        def simulate_duration(rate: float) -> float:
            ends[rate] = self.simulate(run, {**changes, "network.bandwidth": rate})["simulated_seconds"]
            return float(ends[rate][-1])

        BandwidthCurve(simulate_duration).tabulate(rates)
        known = sorted(ends)
        for rate in {*rates} - {*known}:
            above = bisect(known, rate)
            low, high = known[above - 1 : above + 1]
            share = (1 / rate - 1 / high) / (1 / low - 1 / high)
            ends[rate] = ends[high] + share * (ends[low] - ends[high])
        return {rate: {**run.steps, "simulated_seconds": ends[rate]} for rate in rates}

    def add_bandwidths(self, run: Run, rates: Sequence[float]) -> Run:
        """Return the run with a retiming at each of ``rates``."""
        added = []
        for rate in sorted({*rates} - {*list_bandwidths(run)}):
            columns, sample = self._simulate(run, {"network.bandwidth": rate})
            conditions = {**run.conditions, "network": {**run.conditions["network"], "bandwidth": rate}}
            added.append(Retiming(run.path, rate, conditions, {**run.steps, **columns}, estimated_from_steps=sample))
        return replace(run, retimed=tuple(sorted((*run.retimed, *added), key=lambda one: one.bandwidth)))

    def _simulate(self, run: Run, changes: Mapping[str, Any]) -> tuple[dict[str, Column], int | None]:
        recording = self._identify(run)
        with reject_time_overflow(run.path):
            settings = override(self.read_settings(run), changes)
            key = (recording, repr(settings))  # settings may contain unhashable lists
            if key not in self._times:
                self._times[key] = self._recordings[recording].simulate_times(settings)
        if len(self._times[key][0]["simulated_seconds"]) != len(run.steps["step"]):
            raise InputError("its recording does not match its steps")
        return self._times[key]

    def _identify(self, run: Run) -> Hashable:
        """Load a run's recording, and return a key that is equal for equal recordings."""
        if run in self._keys:
            return self._keys[run]
        file = run.path / "program.json"
        if not file.is_file():
            raise InputError("it has no recording, as its losses depend on timing or it did not finish")
        if run.summary.get("mesh_changes"):
            raise InputError("it was resumed on another mesh")
        settings = self.read_settings(run)
        digest = hashlib.sha256(file.read_bytes()).digest()
        key = (digest, settings.mesh.shape, get_repetition(run.summary), run.summary.get("steps"))
        if key not in self._recordings:
            steps = read_repeated_steps(run.path, settings, run.summary)
            log = steps.recording.stored
            if isinstance(log, EventLog) and sum(map(len, log.wave_indices)) > MAX_WAVES:
                raise InputError("it is too large to retime within a report")
            self._recordings[key] = steps
        self._keys[run] = key
        return key
