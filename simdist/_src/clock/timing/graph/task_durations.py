"""Conversion of a training step's operations to a task graph with compute and sleep durations.

Both the synchronous and the asynchronous simulation use it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from weakref import WeakKeyDictionary

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.descriptors import ComputeOp, SleepOp, StepOps
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.compute.kernel_contention import ContentionModel, KernelTask, add_kernel_tasks
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.graph.batch_shares import skip_micro_batches
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph

#: The latest result of :func:`_estimate_own_work` for each graph, with its model. Networks share their graphs.
_durations: WeakKeyDictionary[StepGraph, tuple[ComputeModel, Floats]] = WeakKeyDictionary()


@dataclass(frozen=True, eq=False)
class TimedGraph:
    """A task graph with the durations of its compute and sleep tasks.

    Attributes:
        seconds: duration of each compute task at relative speed 1, and of each sleep; shape [tasks].
        computes: mask of the tasks that scale with a worker's slowdown factor; shape [tasks].
        kernels: by the index of each task for a collective's kernels, the seconds of computation that can overlap it.
        by_worker: replaces ``seconds`` for each worker, if their devices or batches differ.
    """

    graph: StepGraph
    seconds: Floats
    computes: npt.NDArray[np.bool_]
    kernels: Mapping[int, float]
    by_worker: tuple[Floats, ...] = ()

    @cached_property
    def kernel_seconds(self) -> Floats:
        """The compute time that the kernels of collectives take; shape [workers], or [1] if it is the same for all."""
        return np.array([math.fsum(times[list(self.kernels)].tolist()) for times in self.by_worker or [self.seconds]])

    def scale_worker_durations(self, worker: int, slowness: float) -> Floats:
        """Return one worker's task durations, scaled by its slowdown factor; shape [tasks]."""
        nominal = self.by_worker[worker] if self.by_worker else self.seconds
        return nominal if slowness == 1 else nominal * np.where(self.computes, slowness, 1.0)

    def scale_durations(self, slowness: Sequence[float]) -> Floats:
        """Return the task durations scaled by each worker's slowdown factor; shape [tasks, workers], read-only."""
        factors = np.array(slowness[:1] if min(slowness) == max(slowness) else slowness)
        nominal = np.column_stack(self.by_worker) if self.by_worker else self.seconds[:, None]
        seconds = nominal * np.where(self.computes[:, None], factors, 1.0)
        return np.broadcast_to(seconds, (len(seconds), len(slowness)))


def time_tasks(
    step: StepOps, graph: StepGraph, compute: ComputeModel, contention: ContentionModel, skips: bool = False
) -> TimedGraph:
    """Estimate the seconds of each compute and sleep task in ``graph``, the task graph of the training step ``step``.

    ``contention`` gives the compute time lost to communication kernels. If ``skips`` is true, a worker with a smaller
    batch than the others skips micro-batches instead of shortening each.
    """
    graph, added = add_kernel_tasks(graph, contention.has_cost) if compute.contention else (graph, [])
    models = {id(model): model for model in (compute, *compute.by_worker)}
    numbers = {kernel.number for kernel in added}
    # The kernels of collectives take the same time on slow and fast workers.
    computes = graph.computes.copy()
    computes[list(numbers)] = False
    seconds: dict[int, Floats] = {}
    beside: dict[int, dict[int, float]] = {}
    for key, model in models.items():
        own = _estimate_durations(step, graph, model, numbers)
        own[list(numbers)] = 1.0  # stays 1 unless the worker skips the collective
        if skips and model.batch_share < 1:
            own = skip_micro_batches(graph, own, model.batch_share, numbers)
        beside[key] = _sum_work_beside(added, np.where(computes, own, 0.0))
        for number, most in beside[key].items():
            own[number] *= contention.estimate_cost(graph.tasks[number - 1]).sum_seconds(most)
        seconds[key] = own
    by_worker = tuple(seconds[id(model)] for model in compute.by_worker)
    return TimedGraph(graph, seconds[id(compute)], computes, beside[id(compute)], by_worker)


def _sum_work_beside(kernels: Sequence[KernelTask], work: Floats) -> dict[int, float]:
    """Return, by the index of each kernel task, the seconds of ``work`` that can overlap with its collective."""
    beside: dict[int, float] = {}
    for section, members in groupby(kernels, attrgetter("section")):
        beside |= dict.fromkeys((kernel.number for kernel in members), math.fsum(work[section].tolist()))
    return beside


def _estimate_durations(step: StepOps, graph: StepGraph, compute: ComputeModel, kernels: Collection[int]) -> Floats:
    known = _durations.get(graph)
    if known is None or known[0] != compute:
        known = _durations[graph] = compute, _estimate_own_work(step, graph, compute, kernels)
    return known[1].copy()


def _estimate_own_work(step: StepOps, graph: StepGraph, compute: ComputeModel, kernels: Collection[int]) -> Floats:
    """Return the seconds of each task; zero for communication and for its GPU kernels (task indices ``kernels``)."""
    op_seconds = compute.step_seconds(step)
    seconds = np.zeros(len(graph.tasks))
    for number, task in enumerate(graph.tasks):
        if task.computes and number not in kernels:
            durations = [op_seconds[place] for place in task.places]
            seconds[number] = (
                _share_seconds(task, math.fsum(durations), compute) if durations else compute.coding_seconds(task.ops)
            )
        elif isinstance(first := task.ops[0], SleepOp):
            seconds[number] = first.seconds
    return seconds


def _share_seconds(task: GraphTask, whole: float, compute: ComputeModel) -> float:
    """Return a task's share of ``whole`` seconds. Its calls and kernel launches do not shrink with that share."""
    if task.share == 1:
        return whole
    ops = [op for op in task.ops if isinstance(op, ComputeOp)]
    calls = sum(compute.select_eager_costs(op).call_seconds for op in ops)
    launches = compute.launch_seconds * sum(op.kernels for op in ops)
    return max(task.share * whole + (1 - task.share) * min(whole, calls), min(whole, launches))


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
            if task.computes:
                seconds[worker, timed] = models[worker].coding_seconds(own.ops)
            else:
                seconds[worker, timed] = contention.estimate_cost(own).sum_seconds(costs.kernels[timed])
    return replace(costs, by_worker=tuple(seconds))
