"""The share of an embedding's rows that a plan assumes ``touched_rows`` to send."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import numpy as np

from simdist._src.models.workload import ParamSpec
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.training.aggregation.touched_rows import TouchedRows
from simdist._src.training.schedules import Job

#: Part of every note on an assumed share, by which a ranking finds them.
ASSUMES = "this plan assumes"


@cache
def estimate_touched_share(rows: int, tokens: int) -> float:
    """Return the expected share of distinct ``rows`` among independent ``tokens`` with frequencies of 1 / rank.

    It is rounded to two digits, so that planned bytes follow from the printed value on any processor.

    >>> estimate_touched_share(128256, 131072)
    0.24
    """
    weights = 1 / np.arange(1, rows + 1)
    missed = (1 - weights / weights.sum()) ** tokens
    return float(f"{1 - missed.mean():.2g}")


def assume_row_shares(scenario: Scenario, job: Job) -> tuple[Job, list[str]]:
    """Return the job of a plan with the share of touched rows of each embedding, and a note on each."""
    chosen = scenario.schedule.averages("replicas", job).compressions
    if chosen.replicas is None or job.mesh.replicas == 1:
        return job, []
    shares = {}
    notes = []
    for param in (param for unit in job.task.units for param in unit.params if param.moves):
        method = chosen.select_for_parameter("replicas", param.name, param.role)
        if isinstance(method, TouchedRows):
            shares[param.name], reason = _choose_share(scenario, job, method, param)
            share = f"{100 * shares[param.name]:g}%"
            notes.append(f"{method.name}: {ASSUMES} that {share} of the rows of {param.name} are sent{reason}")
    return replace(job, compressions=replace(job.compressions, _row_shares=shares)), notes


def _choose_share(scenario: Scenario, job: Job, method: TouchedRows, param: ParamSpec) -> tuple[float, str]:
    task = job.task
    heads = [(unit, other) for unit in task.units for other in unit.params if other.role == "head"]
    shape = param.placement.join_slices(param.shape)
    has_own_head = any(head.placement.join_slices(head.shape)[0] == shape[0] for _, head in heads)
    if scenario.schedule.differs:
        return 1.0, ", because the inner optimizer can change every row"
    if scenario.privacy or scenario.attack or job.compressions.shards:
        return 1.0, ", because privacy, an attack or compression.shards can fill every row"
    # Several heads inside blocks are routers.
    if not has_own_head and len(heads) != 1 and not any(unit.root for unit, _ in heads):
        return 1.0, ", because tied heads and position tables touch all; try powersgd or a codec for it"
    if method.expected_share is not None:
        return method.expected_share, " (expected_share)"
    # The task of a Hugging Face model counts sequences.
    length = 1 if task.unit in ("tokens", "bytes") else getattr(scenario.workload, "context", None)
    if not has_own_head or not isinstance(length, int):
        return 1.0, ", because it is not known to hold a vocabulary; set expected_share"
    micro_batches = 1 if job.sync_every and not job.defers_replica_sync else job.accumulate
    tokens = task.samples_per_step * length * job.mesh.workers * micro_batches
    reason = f", evenly over the shards (Zipf's law for {tokens:,} tokens; set expected_share to your own)"
    return estimate_touched_share(shape[0], tokens), reason
