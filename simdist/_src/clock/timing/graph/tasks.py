"""Representation of a training step as a graph of tasks on streams.

A recorded step is a sequence of *waves*: sets of operations that are in flight together. An overlap policy
(:mod:`simdist.timing.overlap`) converts the waves to tasks. A worker runs the tasks of one stream in graph order, and
starts a task when its stream is free and all of its dependencies have ended.

A worker runs one compute task at a time across all streams (:mod:`simdist._src.clock.timing.compute.scheduler`), so
compression that overlaps with a backward pass delays that pass.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import cast

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps, WaveOps
from simdist._src.clock.timing.event.types import DIAGNOSTIC, MeshGroups
from simdist._src.clock.timing.graph.step_items import StepItem, StepPosition
from simdist._src.worker.program.transfer_labels import OWNER_OPS

COMPUTE = "compute"
#: In an array of task durations, marks a collective in which the worker's process group sends nothing.
SKIPPED = -1.0
#: Separates the display name from the task index in the name of a single-task stream.
_INDEX_SEPARATOR = " #"
#: Placeholder for decoding a received message, whose cost is known only after it arrives.
PENDING_DECODE = ComputeOp(0.0, purpose="decode")


@dataclass(frozen=True)
class GraphTask:
    """A node of a training step's task graph: work that a worker runs on one CUDA-like stream.

    Attributes:
        ops: the operations to run, usually one. Collectives with equal (axis, op, root) can be fused into one task:
            their payloads add up and latency is paid once (as in NCCL group calls and DDP buckets). Compressed
            collectives that run concurrently also share one task for encoding and one for decoding.
        places: the position (i, j) of each operation in the recorded step, as in ``step[i][j]``. Empty for encoding and
            decoding. If an operation is split over several tasks, its parts share one position.
        stream: name of the stream; tasks on one stream run sequentially, in graph order.
        after: indices of the same worker's tasks that must end first.
        share: for a split compute operation, this task's fraction of its duration.
        first: whether this is the step's first all-reduce (or all-gather, ...) on its mesh axis; adds TCP slow start.
        overlaps_passes: whether this is a collective that is meant to overlap with forward or backward passes.
        coded: the collectives that this task encodes or decodes. Set only if payload sizes differ by process group.
        collective: ``ops[0]`` if the task runs collectives, otherwise None.
        is_diagnostic: whether the collective only gathers diagnostics; it synchronizes at no cost in bytes or time.
        payload_bytes: total payload of the task's collectives.
        is_unequal: whether sizes differ between process groups. ``ops`` then holds the largest sizes.
    """

    ops: WaveOps
    places: tuple[StepPosition, ...]
    stream: str
    after: tuple[int, ...]
    share: float = 1.0
    first: bool = False
    overlaps_passes: bool = False
    coded: tuple[CollectiveOp, ...] = ()
    collective: CollectiveOp | None = field(init=False, repr=False, compare=False)
    is_diagnostic: bool = field(init=False, repr=False, compare=False)
    payload_bytes: int = field(init=False, repr=False, compare=False)
    computes: bool = field(init=False, repr=False, compare=False)
    is_unequal: bool = field(init=False, repr=False, compare=False)

    def __hash__(self) -> int:
        # A transfer in flight is part of a cache's key in every step, and may fuse hundreds of operations.
        return hash((self.ops[0], self.payload_bytes, self.places[:1], self.stream, self.after))

    def __post_init__(self) -> None:
        op = self.ops[0]
        derived = vars(self)
        if isinstance(op, CollectiveOp):
            parts = cast("tuple[CollectiveOp, ...]", self.ops)
            size = sum([part.payload_bytes for part in parts])
            derived["is_unequal"] = any(part.by_group for part in parts)
            derived.update(collective=op, is_diagnostic=op.purpose == DIAGNOSTIC, payload_bytes=size, computes=False)
        else:
            derived["is_unequal"] = bool(self.coded)
            derived.update(collective=None, is_diagnostic=False, payload_bytes=0, computes=isinstance(op, ComputeOp))

    def select_worker(self, groups: MeshGroups, worker: int) -> GraphTask:
        """Return this node of the training step's graph as rank ``worker`` runs it.

        A collective can have a different payload size in each process group. The result keeps only this rank's size.
        """
        if not self.is_unequal:
            return self
        collectives = self.coded or cast("tuple[CollectiveOp, ...]", self.ops)
        own = tuple(op.select_group(groups.index_of(op.axis, worker)) for op in collectives)
        if not self.coded:
            return replace(self, ops=own)
        decodes = cast("ComputeOp", self.ops[0]).purpose == "decode"
        coding = (op.decode if decodes else op.encode for op in own)
        return replace(self, ops=tuple(filter(None, coding)), coded=())

    def reschedule(self, after: Iterable[int], stream: str | None = None) -> GraphTask:
        """Return a copy of this task that waits for the tasks with indices ``after``, optionally on another stream."""
        # Plans copy every task several times, and ``dataclasses.replace`` is several times slower than this.
        other = object.__new__(GraphTask)
        vars(other).update(vars(self), after=tuple(after), stream=stream or self.stream)
        return other

    @property
    def transfer(self) -> tuple[str, str, int, int]:
        """The axis, operation, fused payload bytes and root of the task's collective, which select its algorithm."""
        op = self.collective
        assert op is not None
        return op.axis, op.op, self.payload_bytes, op.root

    @property
    def row(self) -> str:
        """The stream's display name in a timeline, such as ``"optimizer"`` for the stream ``"optimizer #12"``."""
        return self.stream.partition(_INDEX_SEPARATOR)[0]


@dataclass(frozen=True, eq=False)
class StepGraph:
    """One worker's training step as a graph of compute and communication tasks, in topological order."""

    step: StepOps
    tasks: tuple[GraphTask, ...]

    @cached_property
    def dependencies(self) -> tuple[frozenset[int], ...]:
        """The direct dependencies of each task, including its predecessor on the same stream."""
        last: dict[str, int] = {}
        dependencies = []
        for number, task in enumerate(self.tasks):
            previous = last.get(task.stream)
            dependencies.append(frozenset(task.after if previous is None else (*task.after, previous)))
            last[task.stream] = number
        return tuple(dependencies)

    @cached_property
    def computes(self) -> npt.NDArray[np.bool_]:
        """A boolean mask over the graph's nodes (``self.tasks``), true for compute kernels rather than collectives."""
        return np.array([task.computes for task in self.tasks], dtype=bool)

    @cached_property
    def is_unequal(self) -> bool:
        """Whether any of the step's collectives has payload sizes that differ between process groups."""
        return any(task.is_unequal for task in self.tasks)

    @cached_property
    def communicates(self) -> npt.NDArray[np.bool_]:
        """A boolean mask over the step's tasks, true for collectives other than those that only gather diagnostics."""
        return np.array([task.collective is not None and not task.is_diagnostic for task in self.tasks], dtype=bool)

    @cached_property
    def dependents(self) -> tuple[tuple[int, ...], ...]:
        """For each task, the sorted indices of the tasks that directly wait for it."""
        dependents: list[list[int]] = [[] for _ in self.tasks]
        for number, earlier in enumerate(self.dependencies):
            for dependency in earlier:
                dependents[dependency].append(number)
        return tuple(map(tuple, dependents))


class GraphBuilder:
    """Builder that converts the operations of a training step to a graph of tasks on CUDA-like streams."""

    def __init__(self, step: StepOps) -> None:
        self.step = step
        self._tasks: list[GraphTask] = []
        self._kinds: set[tuple[str, str]] = set()

    def items(self, wave: int) -> list[StepItem]:
        """Return a ``((wave, j), op)`` item for each operation ``op = self.step[wave][j]`` of the training step."""
        return [StepItem((wave, item), op) for item, op in enumerate(self.step[wave])]

    def add(
        self,
        waves: Iterable[int],
        after: Sequence[int],
        stream: Callable[[CollectiveOp], str],
        compute: str = COMPUTE,
    ) -> tuple[int, ...]:
        """Add tasks that run operations concurrently; return the indices of the tasks that later work must wait for.

        The operations in ``self.step[i]``, for all i in ``waves``, are issued together once the tasks ``after`` end.
        Collectives run on the stream ``stream(op)``. Computations run on the stream ``compute``.
        """
        return self.add_items([item for wave in waves for item in self.items(wave)], after, stream, compute)

    def add_items(
        self,
        items: Sequence[StepItem],
        after: Sequence[int],
        stream: Callable[[CollectiveOp], str],
        compute: str = COMPUTE,
    ) -> tuple[int, ...]:
        """Add tasks for operations that are issued together; return the task indices that later work must wait for.

        Args:
            after: indices of the tasks that all of the operations depend on.
            stream: returns the stream name for a collective.
            compute: the stream name for computations. ``COMPUTE`` is the main stream. With any other name, each
                computation gets its own side stream. The added tasks can then overlap with forward and backward.
        """
        all_ops = [item.op for item in items]
        encodes = tuple(op.encode for op in all_ops if isinstance(op, CollectiveOp | SendOp) and op.encode is not None)
        decodes = tuple(op.decode for op in all_ops if isinstance(op, CollectiveOp) and op.decode is not None)
        if not decodes and any(isinstance(op, ReceiveOp) for op in all_ops):
            decodes = (PENDING_DECODE,)
        collectives = [op for op in all_ops if isinstance(op, CollectiveOp)]
        unequal = collectives if any(op.by_group for op in collectives) else []
        if encodes:
            after = (self._append_task(encodes, (), compute, after, coded=[op for op in unequal if op.encode]),)
        fused: dict[tuple[object, ...], list[StepItem]] = {}
        for item in items:
            op = item.op
            if isinstance(op, CollectiveOp):
                key: tuple[object, ...] = (op.axis, op.op, op.root, op.purpose == DIAGNOSTIC)
            else:
                key = item.place
            fused.setdefault(key, []).append(item)
        first = len(self._tasks)
        for task_items in fused.values():
            first_op = task_items[0].op
            if isinstance(first_op, CollectiveOp):
                stream_name = stream(first_op)
            elif isinstance(first_op, ComputeOp):
                stream_name = compute
            else:
                stream_name = f"sleep {task_items[0].place[1]}"  # sleeps and messages of one wave run concurrently
            ops = tuple(item.op for item in task_items)
            places = tuple(item.place for item in task_items)
            self._append_task(ops, places, stream_name, after, task_items[0].share, beside=compute != COMPUTE)
        ends = tuple(range(first, len(self._tasks)))
        if not decodes:
            return ends
        return (self._append_task(decodes, (), compute, ends, coded=[op for op in unequal if op.decode]),)

    def _append_task(
        self,
        ops: WaveOps,
        places: tuple[StepPosition, ...],
        stream: str,
        after: Sequence[int],
        share: float = 1.0,
        beside: bool = False,
        coded: Sequence[CollectiveOp] = (),
    ) -> int:
        number = len(self._tasks)
        first_op = ops[0]
        has_own_stream = isinstance(first_op, ComputeOp) and stream != COMPUTE
        stream_name = private_stream(stream, number) if has_own_stream else stream
        first = False
        communicates = isinstance(first_op, CollectiveOp) and first_op.purpose != DIAGNOSTIC
        if isinstance(first_op, CollectiveOp) and communicates:
            first = (first_op.axis, first_op.op) not in self._kinds
            self._kinds.add((first_op.axis, first_op.op))
        overlaps = beside and communicates
        self._tasks.append(GraphTask(ops, places, stream_name, tuple(after), share, first, overlaps, tuple(coded)))
        return number

    def graph(self) -> StepGraph:
        """Return the graph of the tasks added so far."""
        return StepGraph(self.step, tuple(self._tasks))


def count_collectives(tasks: Iterable[GraphTask]) -> Counter[str]:
    """Return the number of tasks that communicate on each mesh axis."""
    return Counter(task.collective.axis for task in tasks if task.collective and not task.is_diagnostic)


def private_stream(row: str, number: int) -> str:
    """Return a unique name for a simulated CUDA stream that runs only node ``number`` of a training step's graph.

    Timelines display the stream in the row named ``row``.
    """
    return f"{row}{_INDEX_SEPARATOR}{number}"


def parallel_stream(op: CollectiveOp) -> str:
    """Return the stream name for ``op``. Collectives that differ in type, mesh axis or root get parallel streams."""
    return f"{op.op} on {op.axis} from {op.root}{' (free)' if op.purpose == DIAGNOSTIC else ''}"


def communicator_stream(op: CollectiveOp) -> str:
    """Return the stream name for ``op``. Collectives on one mesh axis share a stream and run in order, as in NCCL."""
    if op.op in OWNER_OPS:  # those of one wave are a group call, although unequal owners keep them from being fused
        return parallel_stream(op)
    return f"{op.axis}{' (free)' if op.purpose == DIAGNOSTIC else ''}"
