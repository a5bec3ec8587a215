"""The time of the exchange that would give the workers an average that validation has scored.

That is the run's own synchronization if it leaves the replicas equal. After a partial one, as in gossip, it is an
all-reduce of the trained parameters in the dtype of ``wire``, but at least 16 bits.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.reports.compare.loss_metrics import UNSENT_BYTES, UNSENT_SECONDS
from simdist._src.reports.compare.timings import key_without_bandwidth
from simdist._src.reports.compare.unsent_averages import count_unsent_bytes
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.retime.inputs import read_shown_config
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.run_reader import Run, StepColumns


def charge_unsent_averages(run: Run) -> Run:
    """Add the columns ``UNSENT_BYTES`` and ``UNSENT_SECONDS`` at all of a run's bandwidths, unless they are zero."""
    unsent = count_unsent_bytes(run)
    if not unsent.any():
        return run
    run = replace(run, steps={**run.steps, UNSENT_BYTES: unsent})
    retimed = [
        replace(retimed, steps={**retimed.steps, **time_exchange(run, {"network.bandwidth": retimed.bandwidth})})
        if key_without_bandwidth(retimed.conditions) == key_without_bandwidth(run.conditions)
        else retimed
        for retimed in run.retimed
    ]
    return replace(run, steps={**run.steps, **time_exchange(run, {})}, retimed=tuple(retimed))


def time_exchange(run: Run, changes: Mapping[str, Any]) -> StepColumns:
    """Return the column ``UNSENT_SECONDS`` under overrides, as an all-reduce of the run's ``UNSENT_BYTES``, if any."""
    if (unsent := run.steps.get(UNSENT_BYTES)) is None:
        return {}
    replicas = run.scenario["mesh"]["replicas"]
    payload = round(unsent.max() * replicas / (2 * (replicas - 1)))
    exchange = CollectiveOp("all_reduce", "replicas", "outer_sync", "params", "raw", payload)
    try:
        settings = override(read_shown_config(run), {**changes, "overlap": {"policy": "none"}})
        seconds = replay(open_recording([((exchange,),)]), settings).columns["simulated_seconds"][-1]
    except InputError:  # a report loads no topology of the user's, so each worker is given a link of its own
        seconds = 8 * unsent.max() / (changes.get("network.bandwidth") or run.bandwidth or float("inf"))
    return {UNSENT_SECONDS: np.where(unsent > 0, seconds, 0.0)}
