"""A step as a graph of tasks on streams: what the clock runs, whatever overlaps with what.

A recorded step is a sequence of waves. An overlap policy (:mod:`simdist.timing.overlap`) turns it into tasks: a
worker runs the tasks of one stream in the order of the graph, and begins a task when the stream is
free and all tasks that it comes after have ended.

A worker computes one thing at a time, whatever the streams (:mod:`simdist.timing.compute.scheduler`): what is compressed
under a backward pass takes its time from that pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from simdist.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps, WaveOps
from simdist.compat.members import LegacyGraphBuilder
from simdist.timing.event.types import DIAGNOSTIC
from simdist.timing.graph.step_items import Item, Place

COMPUTE = "compute"
#: what stands between the name of a task's row and its number, where it has a stream of its own
_OWN = " #"
#: what it takes to decode a message is known when it has come
_UNOPENED = ComputeOp(0.0, purpose="decode")


@dataclass(frozen=True)
class Task:
    """One thing that a worker does on a stream.

    Attributes:
        ops: one item of any kind, or collectives of equal (axis, op, root) that run as one schedule: their
            payloads add up and latency is paid once (NCCL group calls, DDP's buckets). Or all that a wave encodes
            before it sends, or decodes when everything has arrived.
        places: (wave, item) of each in the recorded step; none for encoding and decoding. Tasks that have one in common
            do a part of it each, and ``ops`` are these parts.
        stream: tasks of one stream run one after the other, in the order of the graph.
        after: numbers of the tasks of the same worker that must have ended.
        share: of the seconds of what is computed in parts.
        first: whether it is the first collective of its kind on its axis in the step: connections have rested.
        beside: whether it is a collective that is meant to run beside passes.
    """

    ops: WaveOps
    places: tuple[Place, ...]
    stream: str
    after: tuple[int, ...]
    share: float = 1.0
    first: bool = False
    beside: bool = False

    @cached_property
    def collective(self) -> CollectiveOp | None:
        """The first of the collectives, which says axis, op and root; None for local work."""
        first = self.ops[0]
        return first if isinstance(first, CollectiveOp) else None

    @cached_property
    def free(self) -> bool:
        """Whether this is a measurement: workers wait for each other, but nothing travels."""
        return self.collective is not None and self.collective.purpose == DIAGNOSTIC

    @cached_property
    def payload_bytes(self) -> int:
        """The joint payload of the collectives."""
        return sum(op.payload_bytes for op in self.ops if isinstance(op, CollectiveOp))

    @property
    def computes(self) -> bool:
        return isinstance(self.ops[0], ComputeOp)

    @property
    def row(self) -> str:
        """What people call the stream: tasks that wait for nothing but what they come after share one name."""
        return self.stream.partition(_OWN)[0]


@dataclass(frozen=True)
class StepGraph:
    """The tasks of a worker's step; a task comes after earlier ones only."""

    step: StepOps
    tasks: tuple[Task, ...]

    @cached_property
    def earlier(self) -> tuple[frozenset[int], ...]:
        """Of each task, those that must have ended: what it comes after, and the one before it on its stream."""
        last: dict[str, int] = {}
        found = []
        for number, task in enumerate(self.tasks):
            found.append(frozenset((*task.after, *([last[task.stream]] if task.stream in last else ()))))
            last[task.stream] = number
        return tuple(found)

    @cached_property
    def later(self) -> tuple[tuple[int, ...], ...]:
        """Of each task, those that wait for it, in order."""
        found: list[list[int]] = [[] for _ in self.tasks]
        for number, earlier in enumerate(self.earlier):
            for one in earlier:
                found[one].append(number)
        return tuple(map(tuple, found))


class GraphBuilder(LegacyGraphBuilder):
    """Collects tasks wave by wave."""

    def __init__(self, step: StepOps) -> None:
        self.step = step
        self._tasks: list[Task] = []
        self._kinds: set[tuple[str, str]] = set()

    def items(self, wave: int) -> list[Item]:
        """Return the items of a wave, whole."""
        return [Item((wave, item), op) for item, op in enumerate(self.step[wave])]

    def add(
        self,
        waves: Iterable[int],
        after: Sequence[int],
        stream: Callable[[CollectiveOp], str],
        compute: str = COMPUTE,
    ) -> tuple[int, ...]:
        """Add all items of some waves, as if they were one wave: see :meth:`add_items`."""
        return self.add_items([item for wave in waves for item in self.items(wave)], after, stream, compute)

    def add_items(
        self,
        items: Sequence[Item],
        after: Sequence[int],
        stream: Callable[[CollectiveOp], str],
        compute: str = COMPUTE,
    ) -> tuple[int, ...]:
        """Add items that are in flight together, and return the numbers of their tasks.

        Args:
            after: what all of them come after.
            stream: the stream of a collective.
            compute: where computing is shown. On ``COMPUTE`` one thing follows the other; elsewhere each has a stream
                of its own, and passes run beside all that is added.
        """
        every = [item.op for item in items]
        encodes = tuple(op.encode for op in every if isinstance(op, CollectiveOp | SendOp) and op.encode is not None)
        decodes = tuple(op.decode for op in every if isinstance(op, CollectiveOp) and op.decode is not None)
        if not decodes and any(isinstance(op, ReceiveOp) for op in every):
            decodes = (_UNOPENED,)
        if encodes:
            after = (self._put(encodes, (), compute, after),)
        joined: dict[tuple[object, ...], list[Item]] = {}
        for item in items:
            op = item.op
            if isinstance(op, CollectiveOp):
                key: tuple[object, ...] = (op.axis, op.op, op.root, op.purpose == DIAGNOSTIC)
            else:
                key = item.place
            joined.setdefault(key, []).append(item)
        first = len(self._tasks)
        for among in joined.values():
            one = among[0].op
            if isinstance(one, CollectiveOp):
                on = stream(one)
            elif isinstance(one, ComputeOp):
                on = compute
            else:
                on = f"sleep {among[0].place[1]}"  # sleeps and messages of one wave run beside each other
            ops, places = tuple(item.op for item in among), tuple(item.place for item in among)
            self._put(ops, places, on, after, among[0].share, beside=compute != COMPUTE)
        ends = tuple(range(first, len(self._tasks)))
        return (self._put(decodes, (), compute, ends),) if decodes else ends

    def _put(
        self,
        ops: WaveOps,
        places: tuple[Place, ...],
        stream: str,
        after: Sequence[int],
        share: float = 1.0,
        beside: bool = False,
    ) -> int:
        number, one = len(self._tasks), ops[0]
        own = isinstance(one, ComputeOp) and stream != COMPUTE
        on, first = own_stream(stream, number) if own else stream, False
        travels = isinstance(one, CollectiveOp) and one.purpose != DIAGNOSTIC
        if isinstance(one, CollectiveOp) and travels:
            first = (one.axis, one.op) not in self._kinds
            self._kinds.add((one.axis, one.op))
        self._tasks.append(Task(ops, places, on, tuple(after), share, first, beside and travels))
        return number

    def graph(self) -> StepGraph:
        """Return what has been added so far."""
        return StepGraph(self.step, tuple(self._tasks))


def own_stream(row: str, number: int) -> str:
    """Name a stream that a task has for itself, on a row that others may share."""
    return f"{row}{_OWN}{number}"


def side_by_side(op: CollectiveOp) -> str:
    """Name a stream for collectives that run beside all others of their wave."""
    return f"{op.op} on {op.axis} from {op.root}{' (free)' if op.purpose == DIAGNOSTIC else ''}"


def communicator(op: CollectiveOp) -> str:
    """Name the stream of an axis' communicator: its collectives run one after the other, as NCCL's do."""
    return f"{op.axis}{' (free)' if op.purpose == DIAGNOSTIC else ''}"
