"""Simulated times of the compared runs at several bandwidths, from training and from later retimings."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from simdist._src.reports.compare.interpolation import TimeCurve
from simdist._src.reports.compare.loss_metrics import CurveKind, Target, read_paid_seconds, value_at_targets
from simdist._src.reports.compare.methods import Method
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.run_reader import Retiming, Run, StepColumns
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.taken_buckets import select_buckets

#: execution settings, which do not affect training results
_EXECUTION_KEYS = ("name", "engine", "checkpoint", "diagnostics")


@dataclass(frozen=True)
class Timings:
    """Simulated times by run and bandwidth, with all other network and compute settings held equal.

    Attributes:
        steps: run -> bandwidth in bit/s -> ``steps.parquet`` columns. Runs whose links have individual rates are
            omitted.
        common: the bandwidths available for every run, ascending.
        probes: like ``steps``, for bandwidths that were simulated only to refine the curves. Tables omit them.
        own: run -> columns at its own bandwidth or link rates, which are compared if no bandwidth is common.
    """

    steps: Mapping[Run, Mapping[float, StepColumns]]
    common: tuple[float, ...]
    own: Mapping[Run, StepColumns]
    probes: Mapping[Run, Mapping[float, StepColumns]] = field(default_factory=dict)

    def panel_bandwidths(self) -> tuple[float, ...]:
        """Return the lowest, middle and highest of the bandwidths at which all runs were simulated, without repeats."""
        count = len(self.common)
        return tuple(dict.fromkeys(self.common[at] for at in (0, count // 2, count - 1))) if count else ()

    def at_bandwidth(self, rate: float) -> dict[Run, StepColumns]:
        """Return every run's per-step metrics at a bandwidth at which all runs were simulated."""
        return {run: by_rate[rate] for run, by_rate in self.steps.items()}

    def list_simulated(self, method: Method) -> dict[float, Mapping[Run, StepColumns]]:
        """Return the columns of a method's runs at the common bandwidths and at its probes, ascending."""
        probed = self.probes.get(method.runs[0], {})
        return {
            rate: {run: (self.probes if rate in probed else self.steps)[run][rate] for run in method.runs}
            for rate in sorted({*self.common, *probed})
        }

    def probe_log_seconds(self, method: Method, targets: Column, kind: CurveKind) -> dict[float, Column]:
        """Return probed bandwidth -> a method's log seconds to the target losses: [seeds, targets]."""
        logs = {}
        for rate in self.probes.get(method.runs[0], {}):
            tables = [self.probes[run][rate] for run in method.runs]
            logs[rate] = np.log(
                [value_at_targets(table, read_paid_seconds(table, kind), targets, kind) for table in tables]
            )
        return logs

    def build_time_curve(self, method: Method, target: Target, logs: Column) -> TimeCurve:
        """Return a method's mean time to a target, from its mean ``logs`` at the common bandwidths and its probes."""
        probed = self.probe_log_seconds(method, np.array([target.loss]), target.curve)
        points = [*zip(self.common, logs, strict=False), *((rate, probe.mean()) for rate, probe in probed.items())]
        return {rate: float(np.exp(log)) for rate, log in sorted(points)}


def log_seconds_to_targets(
    methods: Sequence[Method], targets: Column, under: Sequence[Mapping[Run, StepColumns]], kind: CurveKind
) -> dict[str, dict[int, Column]]:
    """Return method -> seed -> log simulated seconds to each target loss, of shape [targets, networks].

    A target that is never reached gives infinity.

    Args:
        under: for each network, every run's ``steps.parquet`` columns as simulated on that network.
    """
    times: dict[str, dict[int, Column]] = {}
    for method in methods:
        for run in method.runs:
            tables = [network[run] for network in under]
            seconds = [value_at_targets(steps, read_paid_seconds(steps, kind), targets, kind) for steps in tables]
            with np.errstate(divide="ignore"):
                times.setdefault(method.label, {})[run.seed] = np.log(np.stack(seconds, axis=-1))
    return times


def mean_step_seconds(run: Run, steps: StepColumns) -> float:
    """Return the mean simulated seconds per step, given the run's columns on some network.

    For a launched script this is ``step_seconds`` of its summary, the mean over its steady steps.
    """
    ends = steps["simulated_seconds"]
    return run.steady_steps.average(ends) if run.launched else float(ends[-1] / len(ends))


def hash_results(run: Run) -> str | None:
    """Return the hash of the final parameters, of an imported curve, or of a script's transfers and losses."""
    if run.imported:
        return str(run.summary["imported_losses"]["sha256"])
    if not run.launched:
        return run.summary.get("params_sha256")
    losses = np.nan_to_num([run.steps["train_loss"], run.steps["val_loss"]]).tobytes()
    return hashlib.sha256(str(run.summary.get("ledger_sha256")).encode() + losses).hexdigest()


def describe_training(run: Run) -> dict[str, Any]:
    """Return the sections of a run's scenario other than its timing and execution settings."""
    ignored = (*_EXECUTION_KEYS, *run.conditions)
    return {key: value for key, value in run.scenario.items() if key not in ignored}


def merge_repeated_runs(runs: Sequence[Run]) -> list[Run]:
    """Merge runs that repeat the same training at different bandwidths into one run that has times for each.

    Runs are merged if their settings differ only in bandwidth and :func:`hash_results` agrees. With
    asynchronous workers, bandwidth changes the parameters, so such runs stay separate.
    """
    merged: dict[str, Run] = {}
    for run in runs:
        # A run that ended early has no hash, but its retimings share its folder.
        params_hash = hash_results(run) if run.finished else str(run.recorded_path)
        rate = run.bandwidth
        key = (
            canonical_json([describe_training(run), key_without_bandwidth(run.conditions), params_hash])
            if params_hash and rate
            else str(run.path)
        )
        if key in merged and rate is not None:
            first = merged[key]
            retiming = Retiming(run.path, rate, run.conditions, run.steps, buckets=select_buckets(run.summary))
            merged[key] = replace(first, retimed=(*first.retimed, retiming, *run.retimed))
        else:
            merged[key] = run
    return [*merged.values()]


def list_retimings(run: Run) -> dict[float, Retiming]:
    """Return the retimings that change a run's bandwidth and nothing else, by bandwidth."""
    key = key_without_bandwidth(run.conditions)
    others = (retimed for retimed in run.retimed[::-1] if retimed.bandwidth != run.bandwidth)
    return {retimed.bandwidth: retimed for retimed in others if key_without_bandwidth(retimed.conditions) == key}


def list_bandwidths(run: Run) -> dict[float, StepColumns]:
    """Return a run's columns at its own bandwidth and at those of :func:`list_retimings`, ascending."""
    if run.bandwidth is None:
        return {}
    retimed = {rate: retiming.steps for rate, retiming in list_retimings(run).items()}
    return dict(sorted({**retimed, run.bandwidth: run.steps}.items()))


def collect_timings(runs: Sequence[Run]) -> Timings:
    """Collect each run's simulated times at every bandwidth at which it has them under its timing settings."""
    tables = {run: list_bandwidths(run) for run in runs}
    common = set.intersection(*map(set, tables.values())) if runs else set()
    steps = {run: by_rate for run, by_rate in tables.items() if by_rate}
    return Timings(steps, tuple(sorted(common)), {run: run.steps for run in runs})


def key_without_bandwidth(conditions: Mapping[str, Any]) -> str:
    """Return a string that is equal for network, compute and overlap settings that differ only in bandwidth."""
    # Ignore the mode, because a paced run follows the same simulated clock. Ignore null values, because they mark
    # disabled features that other versions may not have.
    network = {
        key: value
        for key, value in conditions["network"].items()
        if value is not None and key not in ("bandwidth", "mode")
    }
    return canonical_json({**conditions, "network": network})
