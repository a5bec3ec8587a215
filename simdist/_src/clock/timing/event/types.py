"""Data types of the event-driven clock, and helpers for its error messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from simdist._src.clock.communication.algorithms import Plan
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, SleepOp
from simdist._src.worker.program.mesh import MeshShape
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC as DIAGNOSTIC

T = TypeVar("T")

Op: TypeAlias = "CollectiveOp | ComputeOp | SleepOp | SendOp | ReceiveOp"


class OpPosition(NamedTuple):
    """Position of the ``item``-th operation in a worker's ``wave``-th batch of concurrent operations, both from 0."""

    worker: int
    wave: int
    item: int


@dataclass(frozen=True)
class Event:
    """A completed operation with its simulated start and end time in seconds.

    Attributes:
        op: the operation's description, without tensors.
        kind: ``collective``, ``send``, ``receive``, ``compute`` or ``sleep``.
        places: position of the operation in each issuing worker's program; in group rank order for a collective.
        start: start time; for a collective, the time at which its last rank issued it.
        end: end time; for a send, the delivery time.
        turn: for a collective, the number of collectives that its ranks issued earlier on the same mesh axis.
        plan: for a collective, the algorithm that executed it.
        step: the training step in which the first worker in ``places`` issued the operation.
        detached: whether it is a non-blocking collective, which may end after its workers have finished ``step``.
        departure: for a send that may queue behind others, the time at which it began to leave.
    """

    op: Op
    kind: str
    places: tuple[OpPosition, ...]
    start: float
    end: float
    turn: int = 0
    plan: Plan | None = None
    step: int = 1
    detached: bool = False
    departure: float | None = None

    @property
    def members(self) -> tuple[int, ...]:
        """The workers that issued the operation, in group rank order."""
        return tuple(place.worker for place in self.places)


#: Result of an operation: the event of a collective or blocking send, or the position of a receive's matched send.
OpResult: TypeAlias = "Event | OpPosition | None"


class Wakeup(NamedTuple):
    """A worker whose submitted operations completed at ``time``, with one result per operation."""

    worker: int
    time: float
    results: tuple[OpResult, ...]


@dataclass(slots=True)
class WorkerUsage:
    """A worker's compute seconds: ``busy`` in total, and ``hidden`` while its communication was in flight."""

    busy: float = 0.0
    hidden: float = 0.0
    _computing: int = 0
    _communicating: int = 0
    _since: float = 0.0

    def change(self, now: float, computing: int = 0, talking: int = 0) -> None:
        """At time ``now``, add ``computing`` and ``talking`` to the counts of running compute and transfer tasks."""
        if self._computing and self._communicating:
            self.hidden += now - self._since
        self._computing += computing
        self._communicating += talking
        self._since = now


class LazyAxisTable(dict[str, T]):
    """A dict from a mesh axis or subgroup name to ``build(name)``, which adds missing entries on first lookup."""

    def __init__(self, build: Callable[[str], T], more_axes: Iterable[str] = ()) -> None:
        super().__init__({axis: build(axis) for axis in ("replicas", "shards", "workers", *more_axes)})
        self._build = build

    def __missing__(self, axis: str) -> T:
        value = self[axis] = self._build(axis)
        return value


class MeshGroups:
    """The groups of workers along each axis of a mesh, given as :attr:`MeshShape.sizes`.

    A ``shards`` group is the workers of one replica, a ``replicas`` group is the workers that hold the same shard, and
    the single ``workers`` group contains all workers. The groups of other axes are built on first use.
    """

    def __init__(self, mesh: tuple[int, ...]) -> None:
        self._mesh = MeshShape(*mesh)
        # The symmetry search of a lockstep step covers the axes that are present from the start.
        more_axes = self._mesh.split_axes
        self.by_axis = LazyAxisTable(self._mesh.list_groups, more_axes)
        #: The groups of each axis as an array of shape [groups, members].
        self.index = LazyAxisTable(self._stack_groups, more_axes)
        self._of = LazyAxisTable(self._map_workers)

    def _stack_groups(self, axis: str) -> NDArray[np.intp]:
        return np.array(self.by_axis[axis], dtype=np.intp)

    def _map_workers(self, axis: str) -> dict[int, int]:
        return {worker: number for number, group in enumerate(self.by_axis[axis]) for worker in group}

    def index_of(self, axis: str, worker: int) -> int:
        """Return the index of ``worker``'s group among the groups of an axis."""
        return self._of[axis][worker]

    def group_of(self, axis: str, worker: int) -> tuple[int, ...]:
        """Return the workers in the same group as ``worker`` along an axis, in group rank order."""
        return self.by_axis[axis][self._of[axis][worker]]


def format_op(op: CollectiveOp) -> str:
    """Format a collective's operation, tensor and axis for an error message."""
    return f"{op.op} {op.tensor!r} on {op.axis}"


def format_op_details(op: CollectiveOp) -> str:
    """Format a collective with all the fields that must match across the ranks of a group."""
    root = f", root {op.root}" if op.op == "broadcast" else ""
    return f"{format_op(op)} ({op.purpose}, {op.payload_bytes} bytes as {op.codec}{root})"


def format_workers(workers: Iterable[int]) -> str:
    """Format worker indices as ``worker 1`` or ``workers 0, 1``."""
    numbers = [str(worker) for worker in workers]
    return f"worker{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}"
