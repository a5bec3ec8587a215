"""What passes lose beside collectives: NCCL's kernels run on the GPU that computes.

A collective holds some of its GPU's multiprocessors until it is over and moves its bytes through the memory. So it is
work for the GPU, too: a share of the collective's time, due from when it begins, at the expense of the passes that run
meanwhile. Where none runs it costs nothing. NCCL opens as many channels as a network can fill, each of which holds a
multiprocessor, so that the share is in proportion to what the network carries at best.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from simdist.communication.descriptors import ComputeOp
from simdist.network.network import Network
from simdist.timing.collectives.selection import Planner
from simdist.timing.compute.model import ComputeModel
from simdist.timing.graph.sections import sections
from simdist.timing.graph.tasks import StepGraph, Task, own_stream

#: what passes through each member of a payload, times members / (members - 1): the "bus bandwidth" of nccl-tests
#: (NVIDIA/nccl-tests, doc/PERFORMANCE.md)
_THROUGH: Mapping[str, int] = {"all_reduce": 2}
#: bytes of a message that shows what a network carries at best
_LARGE = 2**34


class Contention:
    """How long collectives keep their workers from computing.

    Args:
        network: routes and links between the workers.
        planner: which plan each group takes.
        compute: which share of their time it is, and at which rate.
    """

    def __init__(self, network: Network, planner: Planner, compute: ComputeModel) -> None:
        self._varies = network.varies
        self._planner = planner
        self._compute = compute
        self._alone: dict[tuple[str, str, int, int], float] = {}

    def kernel_seconds(self, task: Task) -> float:
        """Return what a collective takes of its workers' computing."""
        op = task.collective
        assert op is not None
        return self._share(op.axis, op.op, op.root, task.payload_bytes) * self._seconds(
            op.axis, op.op, task.payload_bytes, op.root
        )

    def _share(self, axis: str, op: str, root: int, payload_bytes: int) -> float:
        share, links = self._compute.contention, self._compute.links
        if links is None:
            return share
        # a long message may see links vary very often
        size = payload_bytes if self._varies else max(_LARGE, payload_bytes)
        members = len(self._planner.groups.by_axis[axis][0])
        seconds = self._seconds(axis, op, size, root)
        through = _THROUGH.get(op, 1) * size * (members - 1) / members
        return share * min(1.0, through / (links * seconds)) if seconds else share

    def _seconds(self, axis: str, op: str, payload_bytes: int, root: int) -> float:
        """Return how long a collective takes at least when nothing else is under way: one group of each plan."""
        key = (axis, op, payload_bytes, root)
        if key not in self._alone:
            groups, plans = self._planner.groups.by_axis[axis], self._planner.plans(*key)
            first = dict(zip(reversed(plans), reversed(groups), strict=True))
            self._alone[key] = min(
                self._planner.seconds_alone(group, op, payload_bytes, root, plan) for plan, group in first.items()
            )
        return self._alone[key]


def with_kernels(graph: StepGraph, seconds: Callable[[Task], float]) -> tuple[StepGraph, dict[int, float]]:
    """Return a graph in which collectives beside passes have kernels, and what these take by their number.

    Kernels may begin when their collective may. What waits for all that is under way waits for them, too.

    Args:
        seconds: what a collective takes of its workers' computing.
    """
    tasks: list[Task] = []
    taken: dict[int, float] = {}
    numbers: list[int] = []  # of the tasks as they were
    before: tuple[int, ...] = ()
    for part, _ in sections(graph):
        own: list[int] = []
        for task, earlier in zip(graph.tasks[part], graph.earlier[part], strict=True):
            opens = before if all(number < part.start for number in earlier) else ()
            numbers.append(len(tasks))
            tasks.append(replace(task, after=(*(numbers[number] for number in task.after), *opens)))
            due = seconds(task) if task.beside else 0.0
            if due:
                work = ComputeOp(0.0, purpose="communication", what=f"kernels of {task.row}")
                after = (*(numbers[number] for number in sorted(earlier)), *opens)
                own.append(len(tasks))
                taken[len(tasks)] = due
                tasks.append(Task((work,), (), own_stream("kernels", len(tasks)), after))
        before = tuple(own)
    return StepGraph(graph.step, tuple(tasks)), taken
