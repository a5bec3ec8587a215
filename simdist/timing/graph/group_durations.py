"""Durations of the compute tasks that serve a collective whose size differs between process groups."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from simdist.timing.compute.kernel_contention import ContentionModel
from simdist.timing.compute.roofline import ComputeModel
from simdist.timing.event.types import MeshGroups
from simdist.timing.graph.task_durations import TimedGraph


def time_groups(
    costs: TimedGraph, groups: MeshGroups, compute: ComputeModel, contention: ContentionModel
) -> TimedGraph:
    """Return the task durations ``costs``, corrected for collectives whose payload differs between process groups.

    Each worker gets the encoding, decoding and communication kernel times of its own group instead of the largest.
    """
    if not costs.graph.is_unequal:
        return costs
    seconds = np.array(costs.by_worker or [costs.seconds] * compute.workers)
    models = compute.by_worker or [compute] * compute.workers
    for number, task in enumerate(costs.graph.tasks):
        # The task for the kernels of a collective follows it.
        timed = number if task.computes else number + 1
        if not task.is_unequal or not (task.computes or timed in costs.kernels):
            continue
        for worker in np.flatnonzero(seconds[:, timed]).tolist():  # a skipped micro-batch takes no time
            own = task.select_worker(groups, worker)
            seconds[worker, timed] = (
                models[worker].coding_seconds(own.ops) if task.computes else contention.kernel_seconds(own)
            )
    return replace(costs, by_worker=tuple(seconds))
