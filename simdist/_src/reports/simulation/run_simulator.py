"""The times of stored runs under other timing settings, simulated in memory."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.overlap.bucket_choice import ExchangeKind, classify_exchange
from simdist._src.clock.timing.overlap.bucket_stages import crosses_replicas
from simdist._src.reports.compare.budgets import merge_totals
from simdist._src.reports.compare.interpolation import find_neighbors, interpolate_columns
from simdist._src.reports.compare.link_use import LinkUse, measure_link_use
from simdist._src.reports.compare.timings import list_bandwidths
from simdist._src.reports.simulation.event_step_times import EventStepTimes
from simdist._src.reports.simulation.unsent_averages import time_exchange
from simdist._src.runs.replay.bandwidth_curve import TOLERANCE, BandwidthCurve
from simdist._src.runs.replay.repeated_waves import count_waves
from simdist._src.runs.retime.inputs import read_repeated_steps, read_shown_config, reject_time_overflow
from simdist._src.runs.retime.repeated_steps import RepeatedSteps, RunTimes
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.run_reader import Retiming, Run, StepColumns
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import replace_buckets

#: An event-driven run with more waves over all workers is not retimed, because each bandwidth would take seconds.
MAX_WAVES = 200_000
#: The same for the simulated part of an estimate, of which a report needs about twenty for each method.
MAX_ESTIMATED_WAVES = 20_000
#: The relative error that interpolation may add to a time that is an estimate already.
_ESTIMATE_TOLERANCE = 2e-3
#: About how many times the cycle of an imported run is simulated, unless all its steps are equal.
_CYCLES = 16
#: So many rows of the result cost as much as simulating one operation.
_ROWS_PER_OPERATION = 10


class RunSimulator:
    """Retimes runs without writing anything. Runs with equal recordings, as seeds often are, share simulations.

    Every method raises InputError if the run cannot be retimed.

    Args:
        estimates: whether the first cycles of an event-driven run stand for its other steps, as in a search over
            bandwidths. The result is scaled to the run's known times, and only ``simulated_seconds`` follows the
            overrides.
        shortcuts: whether lockstep times may differ from a retiming's in their last bits, which is faster.

    Attributes:
        sends_updates: whether, in any loaded run, the optimizer sends messages between replicas that could overlap
            with the backward pass.
        has_float32_updates: whether, in any loaded run, the optimizer multiplies float32 matrices.
    """

    def __init__(self, estimates: bool = False, shortcuts: bool = False) -> None:
        self.sends_updates = False
        self.has_float32_updates = False
        self._estimates = estimates
        self._shortcuts = shortcuts
        #: Returns the timing settings under which a run is shown.
        self.read_settings = cache(read_shown_config)
        self._describe_settings = cache(lambda run: repr(self.read_settings(run)))  # they may contain unhashable lists
        self._overridden: dict[tuple[str, str], tuple[Conditions, str]] = {}
        self._sources: dict[Run, list[Run]] = {}
        self._keys: dict[Run, Hashable] = {}
        self._steps: dict[Hashable, RepeatedSteps] = {}
        self._link_use: dict[Hashable, LinkUse] = {}
        self._recordings: dict[Hashable, Callable[[Conditions], RunTimes]] = {}
        self._times: dict[tuple[Hashable, str], RunTimes] = {}

    def classify_steps(self, run: Run) -> list[ExchangeKind | None] | None:
        """Return each step's :func:`classify_exchange`; None unless ``auto`` gives each kind its fastest buckets."""
        steps = self._steps[self._read_steps(run)]
        settings = self.read_settings(run)
        # The choice follows a step that runs alone, so stragglers and workers that drift apart can make it miss.
        if settings.compute.stragglers or isinstance(steps.recording.stored, EventLog):
            return None
        recorded = steps.recording.busiest_ops
        kinds = {key: classify_exchange(settings.overlap, ops) for key, ops in {id(x): x for x in recorded}.items()}
        if (
            len({*self._list_sources(run)}) > 1 and len({*kinds.values()} - {None}) > 1
        ):  # its times are those of several recordings
            return None
        return [*steps.repetition.expand_items([kinds[id(ops)] for ops in recorded])]

    def count_work(self, runs: Sequence[Run]) -> int:
        """Return about how many operations, over all workers, one exact simulation of the runs takes."""
        work = {}
        for run in (part for whole in runs for part in self._list_sources(whole) or [whole]):
            key = self._read_steps(run)
            settings = self.read_settings(run)
            recording = self._steps[key].recording
            cycles = _CYCLES if self._steps[key].repetition.added_steps else 1
            if isinstance(log := recording.stored, EventLog):
                operations = cycles * sum(map(len, log.wave_indices))
            else:
                sizes = {id(step): settings.workers * sum(map(len, step)) for step in recording.busiest_ops}.values()
                # With stragglers, no step takes the time of another.
                operations = max(sizes) * len(run.steps["step"]) if settings.compute.stragglers else sum(sizes)
            work[key, repr(settings)] = operations + len(run.steps["step"]) // _ROWS_PER_OPERATION
        return sum(work.values())

    def simulate(self, run: Run, changes: Mapping[str, Any]) -> StepColumns:
        """Return a run's columns with the times under the overrides ``changes``."""
        if run.budgets:
            tables = [self.simulate(source, changes) for source in self._list_sources(run)]
            ends = [
                steps["simulated_seconds"][: len(budget.steps["step"])]
                for budget, steps in zip(run.budgets, tables, strict=True)
            ]
            columns = {name: tables[-1][name] for name in STEP_TIME_COLUMNS if name in tables[-1]}
            return {**run.steps, **columns, "simulated_seconds": merge_totals(ends), **time_exchange(run, changes)}
        columns, sample, *_ = self._simulate(run, changes)
        if self._estimates and sample is not None:
            bias = self._measure_bias(run, changes.get("network.bandwidth"))
            columns = {"simulated_seconds": columns["simulated_seconds"] / bias}
        return {**run.steps, **columns, **time_exchange(run, changes)}

    def _list_sources(self, run: Run) -> list[Run]:
        """Return the run that gives each budget's times: the longest, if the budget is its start, or else itself."""
        if run not in self._sources:
            self._sources[run] = [
                run.budgets[-1] if self._is_start(budget, run.budgets[-1]) else budget for budget in run.budgets
            ]
        return self._sources[run]

    def _is_start(self, shorter: Run, longer: Run) -> bool:
        """Return whether a lockstep run issued the first steps of another, and ended without a delay of its own."""
        first, second = (self._steps[self._read_steps(run)] for run in (shorter, longer))
        if isinstance(first.recording.stored, EventLog) or first.repetition.added_steps:
            return False
        count = len(shorter.steps["step"])
        ends = [run.steps["simulated_seconds"][count - 1] for run in (shorter, longer)]
        return ends[0] == ends[1] and [*first.recording.busiest_ops] == [*second.recording.busiest_ops][:count]

    def _measure_bias(self, run: Run, rate: float | None) -> Column:
        """Return the ratio of estimated to known times under the run's own settings, near a bandwidth: [steps].

        Workers that drift apart, as in gossip, make later steps a tenth slower than the first.
        """
        if rate is None:
            known = run.steps["simulated_seconds"]
            estimated = self._simulate(run, {}).columns["simulated_seconds"]
        else:
            stored = list_bandwidths(run)
            near = find_neighbors([*stored], rate)
            known = interpolate_columns({rate: stored[rate]["simulated_seconds"] for rate in near}, rate)
            estimates = {
                rate: self._simulate(run, {"network.bandwidth": rate}).columns["simulated_seconds"] for rate in near
            }
            estimated = interpolate_columns(estimates, rate)
        return np.asarray(np.divide(estimated, known, out=np.ones(len(known)), where=estimated * known > 0))

    def simulate_curve(self, run: Run, changes: Mapping[str, Any], rates: Sequence[float]) -> dict[float, StepColumns]:
        """Return bandwidth -> a run's columns, of which only ``simulated_seconds`` follows the overrides.

        A bandwidth is not simulated if the run's duration there lies on a straight line in 1 / bandwidth.
        """
        ends: dict[float, Column] = {}

        def simulate_duration(rate: float) -> float:
            ends[rate] = self.simulate(run, {**changes, "network.bandwidth": rate})["simulated_seconds"]
            return float(ends[rate][-1])

        is_estimate = self._simulate(run, {**changes, "network.bandwidth": rates[0]}).sample is not None
        BandwidthCurve(simulate_duration, tolerance=_ESTIMATE_TOLERANCE if is_estimate else TOLERANCE).tabulate(rates)
        unsent = {rate: time_exchange(run, {**changes, "network.bandwidth": rate}) for rate in rates}
        return {
            rate: {**run.steps, "simulated_seconds": interpolate_columns(ends, rate), **unsent[rate]} for rate in rates
        }

    def apply_changes(self, run: Run, changes: Mapping[str, Any], sections: Mapping[str, Any]) -> Run:
        """Return the run, without its retimings, under overrides that give it the timing ``sections``."""
        steps = self.simulate(run, changes)
        summary = replace_buckets(run.summary, self._simulate(run, changes).buckets)
        scenario = {**run.scenario, **sections}
        changes = {**run.changes, **changes}
        return replace(run, scenario=scenario, summary=summary, steps=steps, retimed=(), changes=changes)

    def retime(self, run: Run, changes: Mapping[str, Any]) -> Run:
        """Return the run under overrides of its network or overlap, at each bandwidth that it has."""
        settings, _ = self._override(run, changes)
        sections = {name: settings.to_dict()[name] for name in {key.partition(".")[0] for key in changes}}
        return self.add_bandwidths(self.apply_changes(run, changes, sections), [*list_bandwidths(run)])

    def measure_link_use(self, run: Run, changes: Mapping[str, Any] = {}) -> LinkUse:
        """Return how a run uses the slow links under overrides. Nothing is known of one that cannot be retimed."""
        if run.launched:  # its script decides, and its process groups are no mesh axes
            return LinkUse()
        try:
            recording = self._read_steps(run)
            settings, description = self._override(run, changes)
        except InputError:
            return LinkUse()
        key = (recording, description)
        if key not in self._link_use:
            steps = self._steps[recording].recording.busiest_ops
            self._link_use[key] = measure_link_use(steps, settings.overlap, settings.network)
        return self._link_use[key]

    def add_bandwidths(self, run: Run, rates: Sequence[float]) -> Run:
        """Return the run with a retiming at each of ``rates``."""
        added = []
        for rate in sorted({*rates} - {*list_bandwidths(run)}):
            columns, sample, buckets, _ = self._simulate(run, {"network.bandwidth": rate})
            conditions = {**run.conditions, "network": {**run.conditions["network"], "bandwidth": rate}}
            steps = {**run.steps, **columns, **time_exchange(run, {"network.bandwidth": rate})}
            added.append(Retiming(run.path, rate, conditions, steps, estimated_from_steps=sample, buckets=buckets))
        return replace(run, retimed=tuple(sorted((*run.retimed, *added), key=lambda retiming: retiming.bandwidth)))

    def _override(self, run: Run, changes: Mapping[str, Any]) -> tuple[Conditions, str]:
        """Return a run's settings under overrides, and a key that is equal for equal settings.

        Validating them can take as long as a simulation with shortcuts, so seeds and budgets share the result.
        """
        key = (self._describe_settings(run), repr(dict(changes)))
        if key not in self._overridden:
            settings = override(self.read_settings(run), changes)
            self._overridden[key] = settings, repr(settings)
        return self._overridden[key]

    def _simulate(self, run: Run, changes: Mapping[str, Any]) -> RunTimes:
        recording = self.load_recording(run)
        with reject_time_overflow(run.path):
            settings, description = self._override(run, changes)
            key = (recording, description)
            if key not in self._times:
                self._times[key] = self._recordings[recording](settings)
        if len(self._times[key].columns["simulated_seconds"]) != len(run.steps["step"]):
            raise InputError("its recording does not match its steps")
        return self._times[key]

    def load_recording(self, run: Run) -> Hashable:
        """Load a run's recording, and return a key that is equal for equal recordings."""
        key = self._read_steps(run)
        if key not in self._recordings:
            self._recordings[key] = self._open_recording(run, self._steps[key])
        return key

    def _read_steps(self, run: Run) -> Hashable:
        if run in self._keys:
            return self._keys[run]
        file = run.recorded_path / "program.json"
        if not file.is_file():
            raise InputError("it has no recording of its steps" if run.finished else "it did not finish")
        if run.summary.get("mesh_changes"):
            raise InputError("it was resumed on another mesh")
        settings = self.read_settings(run)
        digest = hashlib.sha256(file.read_bytes()).digest()
        key = (digest, settings.mesh.shape, get_repetition(run.summary), run.summary.get("steps"))
        if key not in self._steps:
            self._steps[key] = read_repeated_steps(run.recorded_path, settings, run.summary)
        self._keys[run] = key
        return key

    def _open_recording(self, run: Run, steps: RepeatedSteps) -> Callable[[Conditions], RunTimes]:
        settings = self.read_settings(run)
        self.sends_updates |= _sends_updates(steps.recording.busiest_ops)
        self.has_float32_updates |= _has_float32_updates(steps.recording.busiest_ops)
        log = steps.recording.stored
        if not isinstance(log, EventLog):
            return steps.approximate_times if self._shortcuts else steps.simulate_times
        too_large = InputError("it is too large to retime within a report")
        if not self._estimates:
            if sum(map(len, log.wave_indices)) > MAX_WAVES:
                raise too_large
            return steps.simulate_times
        is_repeated = bool(steps.repetition.added_steps)
        # On links whose rates vary over time, early steps do not represent later ones.
        exact = is_repeated or settings.network.network(settings.workers).varies
        times = EventStepTimes(log, steps.recording.count_steps(), exact, settings.mesh.stages, run.launched)
        if times.count_simulated_waves(settings) > MAX_ESTIMATED_WAVES:
            raise too_large
        estimate = steps.estimate_ends if is_repeated else times.estimate_ends
        return lambda conditions: RunTimes({"simulated_seconds": estimate(conditions)}, times.simulated_steps, {})


def _sends_updates(steps: Sequence[StepOps]) -> bool:
    ops = (op for wave, _ in count_waves(steps) for op in wave if isinstance(op, CollectiveOp))
    return any(op.purpose == "optimizer" and op.scope is not None and crosses_replicas(op) for op in ops)


def _has_float32_updates(steps: Sequence[StepOps]) -> bool:
    ops = (op for wave, _ in count_waves(steps) for op in wave if isinstance(op, ComputeOp))
    return any((op.purpose, op.work, op.format) == ("optimizer", "products", "float32") for op in ops)
