"""Simulated times of the compared runs at several bandwidths, from training and from later retimings."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from simdist.results.compare.interpolation import TimeCurve
from simdist.results.compare.loss_metrics import CurveKind, Target, value_at_targets
from simdist.results.compare.methods import Method
from simdist.results.config_diff import canonical_json
from simdist.results.io.run_reader import Retiming, Run, StepColumns, get_bandwidth
from simdist.results.io.schemas import Column

#: execution settings, which do not affect training results
_EXECUTION_KEYS = ("name", "engine", "checkpoint", "diagnostics")


@dataclass(frozen=True)
class Timings:
    """Simulated times by run and bandwidth, with all other network and compute settings held equal.

    Attributes:
        steps: run -> bandwidth in bit/s -> ``steps.parquet`` columns. Runs whose links have individual rates are
            omitted.
        common: the bandwidths available for every run, ascending.
        conditions: the network, compute and overlap settings shared by all runs, or None if they differ.
        probes: like ``steps``, for bandwidths that were simulated only to locate a crossover. Tables omit them.
    """

    steps: Mapping[Run, Mapping[float, StepColumns]]
    common: tuple[float, ...]
    conditions: Mapping[str, Any] | None
    probes: Mapping[Run, Mapping[float, StepColumns]] = field(default_factory=dict)

    def panel_bandwidths(self) -> tuple[float, ...]:
        """Return the lowest, middle and highest of the bandwidths at which all runs were simulated, without repeats."""
        count = len(self.common)
        return tuple(dict.fromkeys(self.common[at] for at in (0, count // 2, count - 1))) if count else ()

    def at_bandwidth(self, rate: float) -> dict[Run, StepColumns]:
        """Return every run's per-step metrics at a bandwidth at which all runs were simulated."""
        return {run: by_rate[rate] for run, by_rate in self.steps.items()}

    def probe_log_seconds(self, method: Method, targets: Column, kind: CurveKind) -> dict[float, Column]:
        """Return probed bandwidth -> a method's log seconds to the target losses: [seeds, targets]."""
        logs = {}
        for rate in self.probes.get(method.runs[0], {}):
            tables = [self.probes[run][rate] for run in method.runs]
            logs[rate] = np.log([value_at_targets(one, one["simulated_seconds"], targets, kind) for one in tables])
        return logs

    def build_time_curve(self, method: Method, target: Target, logs: Column) -> TimeCurve:
        """Return a method's mean time to a target, from its mean ``logs`` at the common bandwidths and its probes."""
        probed = self.probe_log_seconds(method, np.array([target.loss]), target.curve)
        points = [*zip(self.common, logs, strict=False), *((rate, one.mean()) for rate, one in probed.items())]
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
            seconds = [value_at_targets(steps, steps["simulated_seconds"], targets, kind) for steps in tables]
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


def merge_repeated_runs(runs: Sequence[Run]) -> list[Run]:
    """Merge runs that repeat the same training at different bandwidths into one run that has times for each.

    Runs are merged if their settings differ only in bandwidth and :func:`hash_results` agrees. With
    asynchronous workers, bandwidth changes the parameters, so such runs stay separate.
    """
    merged: dict[str, Run] = {}
    for run in runs:
        training = {
            key: value
            for key, value in run.scenario.items()
            if key not in (*_EXECUTION_KEYS, "network", "compute", "overlap")
        }
        params_hash = hash_results(run) if run.finished else None
        rate = get_bandwidth(run.conditions)
        key = (
            canonical_json([training, key_without_bandwidth(run.conditions), params_hash])
            if params_hash and rate
            else str(run.path)
        )
        if key in merged and rate is not None:
            first = merged[key]
            retiming = Retiming(run.path, rate, run.conditions, run.steps)
            merged[key] = replace(first, retimed=(*first.retimed, retiming, *run.retimed))
        else:
            merged[key] = run
    return [*merged.values()]


def collect_timings(runs: Sequence[Run]) -> Timings:
    """Collect the runs' simulated times at every available bandwidth, with all other timing settings held equal.

    Times come from training and from ``simdist retime``. If they span several combinations of the other network,
    compute and overlap settings, the one that covers the most runs, then the most bandwidths, is used; ties go to the
    first run's own. A run without times under that combination keeps its own network.
    """
    tables: dict[str, dict[Run, dict[float, StepColumns]]] = {}
    conditions_by_key: dict[str, Mapping[str, Any]] = {}
    for run in runs:
        own = get_bandwidth(run.conditions)
        timed = [] if own is None else [(own, run.conditions, run.steps)]
        timed += [(retiming.bandwidth, retiming.conditions, retiming.steps) for retiming in run.retimed]
        for rate, conditions, steps in timed:
            key = key_without_bandwidth(conditions)
            conditions_by_key.setdefault(key, conditions)
            tables.setdefault(key, {}).setdefault(run, {}).setdefault(rate, steps)
    chosen = max(tables, key=lambda key: (len(tables[key]), sum(map(len, tables[key].values()))), default="")
    result = {}
    for run in runs:
        own_times = tables.get(key_without_bandwidth(run.conditions), {})
        if times := tables.get(chosen, {}).get(run) or own_times.get(run, {}):
            result[run] = dict(sorted(times.items()))
    shared = set.intersection(*(set(times) for times in result.values())) if len(result) == len(runs) else set()
    covers_all = len(tables.get(chosen, {})) == len(runs)
    return Timings(result, tuple(sorted(shared)), conditions_by_key[chosen] if covers_all and chosen else None)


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
