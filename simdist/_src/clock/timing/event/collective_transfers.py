"""The transfers of the collectives that asynchronous workers issue, including those that do not block them."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import TypeAlias

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.algorithms.base import Plan
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.timing.collectives import tcp_slow_start
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.event.types import Event, OpPosition, format_op, format_op_details

#: From this many ranks on, a script's collective is timed in closed form unless it meets other traffic.
MIN_DEFERRED_RANKS = 32

#: The mesh axis, operation, payload bytes and root of fused collectives.
CollectiveKey: TypeAlias = "tuple[str, str, int, int]"


class CollectiveLauncher:
    """Sends collectives over the simulated network.

    Args:
        on_wire: callback invoked with each rank and 1 when a collective starts, or -1 when it ends.
    """

    def __init__(
        self, planner: AlgorithmSelector, carrier: SimulatedTransport, on_wire: Callable[[int, int], None]
    ) -> None:
        self._planner, self._carrier, self._on_wire = planner, carrier, on_wire
        #: End time of the latest collective, by (axis, first worker of the group, op).
        self._last_used: dict[tuple[str, int, str], float] = {}
        self._time_alone = lru_cache(maxsize=4096)(planner.uncontended_seconds)

    def start(
        self,
        fused: Sequence[CollectiveOp],
        group: Sequence[int],
        free: bool,
        on_end: Callable[[float, Plan], None],
        defers: bool = False,
    ) -> None:
        """Start collectives as one transfer, and call ``on_end`` with its start time and algorithm when it ends.

        Args:
            defers: whether a large group may use :meth:`SimulatedTransport.defer_collective`.
        """
        op, planner, start = fused[0], self._planner, self._carrier.now
        index, connection = planner.groups.index_of(op.axis, group[0]), (op.axis, group[0], op.op)
        key = op.axis, op.op, 0 if free else sum(part.payload_bytes for part in fused), op.root
        was_idle = start - self._last_used.get(connection, -math.inf) > tcp_slow_start.IDLE_RESTART_SECONDS
        wait = float(planner.slow_start_delays(*key)[index]) if was_idle and not free else 0.0

        def send(over: Callable[[], None]) -> None:
            if free:
                self._carrier.send_collective(None, over)
            else:
                self._send(key, group, over)

        def end() -> None:
            self._last_used[connection] = self._carrier.now
            for worker in group:
                self._on_wire(worker, -1)
            on_end(start, planner.select_plans(*key)[index])

        for worker in group:
            self._on_wire(worker, 1)
        if defers and planner.has_constant_links and self._can_defer(op.axis, group):
            ranks = planner.groups.by_axis[op.axis][index]
            seconds = partial(self._time_alone, ranks, *key[1:], planner.select_plans(*key)[index])
            self._carrier.call_after(wait, partial(self._carrier.defer_collective, send, seconds, end))
        else:
            self._carrier.call_after(wait, partial(send, end))

    def _can_defer(self, axis: str, group: Sequence[int]) -> bool:
        return len(group) >= MIN_DEFERRED_RANKS

    def _send(self, key: CollectiveKey, group: Sequence[int], over: Callable[[], None]) -> None:
        index = self._planner.groups.index_of(key[0], group[0])
        self._carrier.send_collective(self._planner.build_pipeline(key, index), over)


def check_root(op: CollectiveOp, worker: int, size: int) -> None:
    """Raise ProgramError unless the root of a worker's collective is one of the ``size`` ranks of its group."""
    if not 0 <= op.root < size:
        raise ProgramError(f"worker {worker} issued {format_op(op)} with root {op.root}; expected 0 to {size - 1}")


def mismatch_error(first: int, expected: CollectiveOp, worker: int, op: CollectiveOp, turn: int) -> ProgramError:
    """Return the error for two ranks whose ``turn``-th collectives on an axis differ."""
    return ProgramError(
        f"worker {first} issued {format_op_details(expected)}, but worker {worker} of the same group issued "
        f"{format_op_details(op)}; collective number {turn + 1} on the axis {op.axis} must be the same on all ranks"
    )


@dataclass(slots=True, eq=False)
class _Detached:
    """Fused non-blocking collectives of one group. ``places`` and ``tags`` have an entry per rank that issued them."""

    ops: tuple[CollectiveOp, ...]
    group: tuple[int, ...]
    turn: int
    queue: str
    places: dict[int, Sequence[OpPosition]] = field(default_factory=dict)
    tags: dict[int, frozenset[int]] = field(default_factory=dict)
    step: int = 0
    started: bool = False


class DetachedCollectives:
    """The non-blocking collectives in flight. Each worker runs its own in the order of issue, across steps.

    Args:
        on_event: callback invoked with each completed collective.

    Attributes:
        issued: number of collectives by the step in which their first rank issued them.
    """

    def __init__(
        self, launcher: CollectiveLauncher, carrier: SimulatedTransport, on_event: Callable[[Event], None]
    ) -> None:
        self.issued = Counter[int]()
        self._launcher, self._carrier, self._on_event = launcher, carrier, on_event
        self._gathering: dict[tuple[str, int, int], _Detached] = {}
        self._queues: dict[int, deque[_Detached]] = defaultdict(deque)
        self._waiting: dict[int, list[tuple[int, Callable[[], None]]]] = defaultdict(list)

    def issue(
        self,
        ops: tuple[CollectiveOp, ...],
        group: tuple[int, ...],
        turn: int,
        places: Sequence[OpPosition],
        tags: frozenset[int],
        step: int,
        by_axis: bool,
    ) -> None:
        """Register one rank's fused collectives, the first of which is number ``turn`` on its axis.

        With ``by_axis``, they wait only for earlier collectives on that axis.
        """
        worker, key = places[0].worker, (ops[0].axis, group[0], turn)
        transfer = self._gathering.setdefault(key, _Detached(ops, group, turn, ops[0].axis * by_axis))
        if list(map(_identify, transfer.ops)) != list(map(_identify, ops)):
            raise mismatch_error(next(iter(transfer.places)), transfer.ops[0], worker, ops[0], turn)
        transfer.places[worker], transfer.tags[worker] = places, tags
        if worker == group[0]:
            transfer.ops, transfer.step = ops, step
            self.issued[step] += len(ops)
        self._queues[worker].append(transfer)
        if len(transfer.places) == len(group):
            del self._gathering[key]
            self._start_if_ready(transfer)

    def wait(self, worker: int, tag: int, resume: Callable[[], None]) -> None:
        """Call ``resume`` as soon as the worker has no collective with ``tag`` in flight."""
        if any(tag in transfer.tags[worker] for transfer in self._queues[worker]):
            self._waiting[worker].append((tag, resume))
        else:
            resume()

    def _find_first(self, worker: int, queue: str) -> _Detached | None:
        return next((transfer for transfer in self._queues[worker] if transfer.queue == queue), None)

    def _start_if_ready(self, transfer: _Detached) -> None:
        group = transfer.group
        if transfer.started or len(transfer.places) < len(group):
            return
        if all(self._find_first(worker, transfer.queue) is transfer for worker in group):
            transfer.started = True
            self._launcher.start(transfer.ops, group, False, partial(self._end, transfer), defers=bool(transfer.queue))

    def _end(self, transfer: _Detached, start: float, plan: Plan) -> None:
        for item, op in enumerate(transfer.ops):
            places = tuple(transfer.places[worker][item] for worker in transfer.group)
            end, turn = self._carrier.now, transfer.turn + item
            self._on_event(Event(op, "collective", places, start, end, turn, plan, transfer.step, detached=True))
        for worker in transfer.group:
            self._queues[worker].remove(transfer)
        for worker in transfer.group:
            for tag, resume in self._waiting.pop(worker, ()):
                self.wait(worker, tag, resume)
            if (following := self._find_first(worker, transfer.queue)) is not None:
                self._start_if_ready(following)


def _identify(op: CollectiveOp) -> tuple[object, ...]:
    """Return what all ranks must agree on. A script may issue one collective from different lines."""
    return op.op, op.payload_bytes, op.codec, op.root
