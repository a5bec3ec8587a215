"""Slowdown of forward and backward passes by the kernels of collectives that run concurrently on the same GPU.

The slowdown is modeled as extra compute work, which becomes ready when the collective starts and delays the passes that
run meanwhile. It costs nothing if no pass is running. The work has two parts:

- **Moving the bytes** takes multiprocessors and memory bandwidth. It costs ``compute.contention`` times the seconds
  that the device's own links need for them, whatever the network. The coefficient was measured at that rate
  (analysis/fidelity/published_runs/README.md).
- **Waiting**, for the rest of the collective's duration, only holds a multiprocessor for each of NCCL's channels. Their
  number follows from the group's servers and NICs. One log shows 24 within an A100 server, and two over one NIC
  (tomaslaz/scale-ops at 78d9067449ff, ``_posts/2025-03-14-net_2.md``).

A faster network shortens only the waiting, so it never costs more compute. No collective costs more than it lasts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import NamedTuple
from weakref import WeakKeyDictionary

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.graph.sections import find_sections
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph, private_stream

#: Each rank moves factor * payload * (ranks - 1) / ranks bytes, where the factor defaults to 1: the "bus bandwidth" of
#: nccl-tests (NVIDIA/nccl-tests, doc/PERFORMANCE.md).
_BUS_FACTORS: Mapping[str, int] = {"all_reduce": 2}


class KernelCost(NamedTuple):
    """The compute time that a collective takes from each of its workers.

    Attributes:
        moving: the seconds that are lost to moving its bytes.
        waiting, held: the seconds for which it waits, and the fraction of the device that it holds meanwhile.
    """

    moving: float
    waiting: float
    held: float

    def sum_seconds(self, beside: float) -> float:
        """Return the seconds that are lost if at most ``beside`` seconds of computation can overlap with the wait."""
        return self.moving + self.held * min(self.waiting, beside)


class ContentionModel:
    """Estimator of the compute time that workers lose to the kernels of collectives.

    Args:
        planner: selects the collective algorithm of each group.
        compute: provides the coefficient, and the device's link rate and multiprocessors.
    """

    def __init__(self, planner: AlgorithmSelector, compute: ComputeModel) -> None:
        self._planner = planner
        self._compute = compute
        self._count_channels = cache(planner.count_channels)
        self._costs: dict[tuple[str, str, int, int], KernelCost] = {}

    def estimate_cost(self, task: GraphTask) -> KernelCost:
        """Return the cost of a collective's GPU kernels."""
        key = task.transfer
        if key not in self._costs:
            self._costs[key] = self._estimate_cost(*key)
        return self._costs[key]

    def has_cost(self, task: GraphTask) -> bool:
        """Return whether a task is a collective that slows the passes."""
        return task.overlaps_passes and self.estimate_cost(task).sum_seconds(1.0) > 0

    def _estimate_cost(self, axis: str, op: str, payload_bytes: int, root: int) -> KernelCost:
        compute = self._compute
        groups = self._planner.groups.by_axis[axis]
        # The shortest duration on an idle network, over one process group per algorithm in use.
        seconds = min(
            self._planner.uncontended_seconds(groups[users[0]], op, payload_bytes, root, plan)
            for plan, users in self._planner.group_by_plan(axis, op, payload_bytes, root).items()
        )
        members = len(groups[0])
        bus_bytes = _BUS_FACTORS.get(op, 1) * payload_bytes * (members - 1) / members
        moving = seconds if compute.links is None else min(seconds, bus_bytes / compute.links)
        held = min(compute.contention, self._count_channels(axis) / compute.multiprocessors)
        return KernelCost(compute.contention * moving, seconds - moving, held)


class KernelTask(NamedTuple):
    """The index of a task that follows its collective, and the tasks that can run meanwhile: those between barriers."""

    number: int
    section: slice


def add_kernel_tasks(graph: StepGraph, has_cost: Callable[[GraphTask], bool]) -> tuple[StepGraph, list[KernelTask]]:
    """Return the graph with a compute task for the GPU kernels of each collective that has a cost, and these tasks.

    The added task becomes ready together with its collective. Tasks that wait for all outstanding work also wait for
    it.
    """
    has_kernels = tuple(map(has_cost, graph.tasks))
    if not any(has_kernels):
        return graph, []
    if graph not in _extended or _extended[graph][0] != has_kernels:
        _extended[graph] = has_kernels, *_insert_kernels(graph, has_kernels)
    return _extended[graph][1:]


#: The latest result of :func:`_insert_kernels` for each graph, which networks that differ only in their rates share.
_extended: WeakKeyDictionary[StepGraph, tuple[tuple[bool, ...], StepGraph, list[KernelTask]]] = WeakKeyDictionary()


def _insert_kernels(graph: StepGraph, has_kernels: tuple[bool, ...]) -> tuple[StepGraph, list[KernelTask]]:
    tasks: list[GraphTask] = []
    added: list[KernelTask] = []
    new_indices: list[int] = []  # new index of each original task
    previous_kernels: tuple[int, ...] = ()
    for part in find_sections(graph):
        section_kernels: list[int] = []
        first = len(tasks)
        for task, earlier, marked in zip(graph.tasks[part], graph.dependencies[part], has_kernels[part], strict=True):
            barrier = previous_kernels if max(earlier, default=-1) < part.start else ()
            new_indices.append(len(tasks))
            tasks.append(task.reschedule([*map(new_indices.__getitem__, task.after), *barrier]))
            if marked:
                work = ComputeOp(0.0, purpose="communication", what=f"kernels of {task.row}")
                after = (*(new_indices[number] for number in sorted(earlier)), *barrier)
                section_kernels.append(len(tasks))
                tasks.append(GraphTask((work,), (), private_stream("kernels", len(tasks)), after))
        added += [KernelTask(number, slice(first, len(tasks))) for number in section_kernels]
        previous_kernels = tuple(section_kernels)
    return StepGraph(graph.step, tuple(tasks)), added
