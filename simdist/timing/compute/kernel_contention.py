"""Slowdown of forward and backward passes by NCCL kernels that run concurrently on the same GPU.

A collective occupies some of the GPU's multiprocessors while it runs and moves its bytes through GPU memory. This is
modeled as extra compute work: a fraction of the collective's duration, which becomes ready when the collective starts
and delays the passes that run meanwhile. It costs nothing if no pass is running. NCCL opens as many channels as the
network can saturate, and each occupies a multiprocessor, so the fraction is proportional to the network's peak
throughput.

One log shows 24 channels within an A100 server, and two over one 200 Gbit/s NIC (tomaslaz/scale-ops at 78d9067449ff,
``_posts/2025-03-14-net_2.md``). docs/time_details.md links to the measurements behind the fraction.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from weakref import WeakKeyDictionary

from simdist.communication.descriptors import ComputeOp
from simdist.timing.collectives.selection import AlgorithmSelector
from simdist.timing.compute.roofline import ComputeModel
from simdist.timing.graph.sections import find_sections
from simdist.timing.graph.tasks import GraphTask, StepGraph, private_stream

#: Each rank moves factor * payload * (ranks - 1) / ranks bytes, where the factor defaults to 1: the "bus bandwidth" of
#: nccl-tests (NVIDIA/nccl-tests, doc/PERFORMANCE.md).
_BUS_FACTORS: Mapping[str, int] = {"all_reduce": 2}
#: Payload size, in bytes, used to probe the network's peak throughput.
_PROBE_BYTES = 2**34


class ContentionModel:
    """Estimator of the compute time that workers lose to the kernels of collectives.

    Args:
        planner: selects the collective algorithm of each group.
        compute: provides the fraction of a collective's duration that overlapping compute loses, and the link rate at
            which that fraction applies.
    """

    def __init__(self, planner: AlgorithmSelector, compute: ComputeModel) -> None:
        self._planner = planner
        self._compute = compute
        self._kernels: dict[tuple[str, str, int, int], float] = {}
        self._durations: dict[tuple[str, str, int, int], float] = {}

    def kernel_seconds(self, task: GraphTask) -> float:
        """Return the seconds of compute time that a collective's GPU kernels take from each of its workers."""
        key = task.transfer
        if key not in self._kernels:
            self._kernels[key] = self._share(*key) * self._seconds(*key)
        return self._kernels[key]

    def _share(self, axis: str, op: str, payload_bytes: int, root: int) -> float:
        share, links = self._compute.contention, self._compute.links
        if links is None:
            return share
        size = max(_PROBE_BYTES, payload_bytes)
        members = len(self._planner.groups.by_axis[axis][0])
        seconds = self._seconds(axis, op, size, root)
        bus_bytes = _BUS_FACTORS.get(op, 1) * size * (members - 1) / members
        return share * min(1.0, bus_bytes / (links * seconds)) if seconds else share

    def _seconds(self, axis: str, op: str, payload_bytes: int, root: int) -> float:
        """Return a collective's shortest duration on an idle network, over one process group per algorithm in use."""
        key = (axis, op, payload_bytes, root)
        if key not in self._durations:
            groups = self._planner.groups.by_axis[axis]
            self._durations[key] = min(
                self._planner.uncontended_seconds(groups[users[0]], op, payload_bytes, root, plan)
                for plan, users in self._planner.group_by_plan(*key).items()
            )
        return self._durations[key]


def add_kernel_tasks(graph: StepGraph, seconds: Callable[[GraphTask], float]) -> tuple[StepGraph, dict[int, float]]:
    """Add a compute task for the GPU kernels of each collective that overlaps with a forward or backward pass.

    The added task becomes ready together with its collective. Tasks that wait for all outstanding work also wait for
    it.

    Args:
        seconds: returns the compute time that a collective takes from its workers.

    Returns:
        The new graph, and the duration of each added task by task index.
    """
    if not any(task.overlaps_passes for task in graph.tasks):
        return graph, {}
    durations = [seconds(task) if task.overlaps_passes else 0.0 for task in graph.tasks]
    has_kernels = tuple(map(bool, durations))
    if graph not in _extended or _extended[graph][0] != has_kernels:
        _extended[graph] = has_kernels, *_insert_kernels(graph, has_kernels)
    _, extended, added = _extended[graph]
    return extended, dict(zip(added, filter(None, durations), strict=True))


#: The latest result of :func:`_insert_kernels` for each graph, which networks that differ only in their rates share.
_extended: WeakKeyDictionary[StepGraph, tuple[tuple[bool, ...], StepGraph, list[int]]] = WeakKeyDictionary()


def _insert_kernels(graph: StepGraph, has_kernels: tuple[bool, ...]) -> tuple[StepGraph, list[int]]:
    """Return the graph with a task after each marked collective, and the indices of these tasks."""
    tasks: list[GraphTask] = []
    added: list[int] = []
    new_indices: list[int] = []  # new index of each original task
    previous_kernels: tuple[int, ...] = ()
    for part in find_sections(graph):
        section_kernels: list[int] = []
        for task, earlier, marked in zip(graph.tasks[part], graph.dependencies[part], has_kernels[part], strict=True):
            barrier = previous_kernels if max(earlier, default=-1) < part.start else ()
            new_indices.append(len(tasks))
            tasks.append(task.reschedule([*map(new_indices.__getitem__, task.after), *barrier]))
            if marked:
                work = ComputeOp(0.0, purpose="communication", what=f"kernels of {task.row}")
                after = (*(new_indices[number] for number in sorted(earlier)), *barrier)
                section_kernels.append(len(tasks))
                added.append(len(tasks))
                tasks.append(GraphTask((work,), (), private_stream("kernels", len(tasks)), after))
        previous_kernels = tuple(section_kernels)
    return StepGraph(graph.step, tuple(tasks)), added
