"""Validation scores of an average that no worker holds, and the bytes that would produce that average."""

from __future__ import annotations

import numpy as np

from simdist._src.runs.storage.migration.recordings import has_custom_schedule, keeps_replicas_apart, may_score_averages
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column

#: Replicas within this relative distance are equal. Their mean alone has a rounding error of about 1e-7.
_EQUAL_DRIFT = 1e-6
_DTYPE_BYTES = {"fp64": 8, "float64": 8, "fp32": 4, "float32": 4}


def count_unsent_bytes(run: Run) -> Column:
    """Return the bytes per worker that remain to be sent before a worker holds each step's scored model: [steps].

    They are those of the run's own synchronization if that leaves the replicas equal, and otherwise those of an
    all-reduce of the trained parameters.
    """
    steps = run.steps["step"]
    replicas = run.scenario.get("mesh", {}).get("replicas", 1)
    scores_mean = (run.scenario.get("evaluation") or {}).get("of") != "each"
    if run.launched or run.imported or replicas == 1 or not (scores_mean and may_score_averages(run.scenario)):
        return np.zeros(len(steps))
    sent = np.zeros(len(steps))
    for (step, axis, purpose), size in run.bytes_by("step", "axis", "purpose").items():
        if axis == "replicas" and purpose != "moment_sync":
            sent[steps == int(step or 0)] += size * len(steps)
    drift = run.steps["scored_drift"]
    is_apart = keeps_replicas_apart(run.scenario) or bool((sent[drift > _EQUAL_DRIFT] > 0).any())
    # A user's synchronization counts as a full one only in the steps that were seen to leave the replicas equal.
    is_apart |= has_custom_schedule(run.scenario) and bool((drift > _EQUAL_DRIFT).any())
    if not (is_apart or sent.any() or np.isfinite([drift, run.steps["replica_drift"]]).any()):
        return np.zeros(len(steps))  # a server holds the model
    # Where the scored replicas were not compared, as by earlier releases, the ledger shows the synchronizations.
    is_held = (run.steps["replica_drift"] <= _EQUAL_DRIFT) | ((sent > 0) & (not is_apart))
    is_held = np.where(np.isnan(drift), is_held, drift <= _EQUAL_DRIFT)
    exchanges = sent[is_held & (sent > 0)]
    return np.where(is_held, 0.0, np.median(exchanges) if len(exchanges) else _count_all_reduce(run, replicas))


def _count_all_reduce(run: Run, replicas: int) -> float:
    """Return the bytes per worker that average the model in the run's dtype, or in 16 bits if it sends no more."""
    wire = run.scenario.get("wire") or {}
    codec = wire.get("outer") or wire.get("grads") or wire.get("params") or run.scenario.get("dtype", "float32")
    parameters = run.summary.get("trained_parameters") or run.summary.get("parameters") or 0
    return float(2 * (replicas - 1) * parameters * _DTYPE_BYTES.get(str(codec), 2) / run.summary.get("workers", 1))
