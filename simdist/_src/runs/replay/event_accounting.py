"""The listener of a replay on the event clock, and the ledger of its events."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp
from simdist._src.clock.communication.event_log import StepMetrics
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.reduced_clock import ReducedClock
from simdist._src.clock.timing.event.types import DIAGNOSTIC, Event
from simdist._src.clock.timing.event.worker_roles import Channel
from simdist._src.clock.timing.event.worker_symmetry import WorkerSymmetry
from simdist._src.runs.event.accounting import StepAccounting
from simdist._src.runs.replay.recording import ReplayOptions
from simdist._src.worker.program.mesh_shape import MeshShape


class ReplayAccounting(StepAccounting):
    """Records the rows of ``steps.parquet`` and keeps the events, from which bytes are counted only on demand.

    Args:
        followed: the worker whose computations are events too, if any.

    Attributes:
        ends: by step, when each worker finished it.
        event_counts: the number of events at the end of each step of the worker ``followed``.
    """

    def __init__(self, mesh: MeshShape, clock: EventClock, options: ReplayOptions, followed: int | None) -> None:
        self.rows: list[dict[str, Any]] = []
        super().__init__(_make_ledger(mesh), clock, mesh.workers, lambda sent, row: self.rows.append(row))
        self.events: list[Event] = []
        self.ends: dict[int, list[float]] = defaultdict(lambda: [0.0] * mesh.workers)
        self.event_counts: list[int] = []
        self._followed = followed
        #: The workers that each simulated one stands for.
        self._members = clock.members if isinstance(clock, ReducedClock) else {i: [i] for i in range(mesh.workers)}
        self._is_traced = options.trace is not None
        if options.last_step is not None:
            self.last_step = options.last_step
        # A trace shows whatever began before its last step ended.
        self._may_stop = options.last_step is not None and not self._is_traced
        if not self._is_traced:
            clock.reported_workers = frozenset(() if followed is None else (followed,))

    def has_finished(self) -> bool:
        """Return whether the rest of the log cannot change the results."""
        return self._may_stop and self.step >= self.last_step

    def on_trace_complete(self, seconds: float) -> None:
        if self._followed is None:
            super().on_trace_complete(seconds)

    def on_completed(self, event: Event, step: int) -> None:
        self.events.append(event)
        if self._is_traced and event.start < self._trace_until:
            self._traced.append(event)
        self.end_transfer(event, step)

    def on_report(self, worker: int, report: StepMetrics) -> None:
        if worker == self._followed:
            self.event_counts.append(len(self.events))
        ends = self.ends[report[0]]
        for member in self._members[worker]:
            ends[member] = self.timeline.clock(member)
            super().on_report(member, report)

    def on_worker_finished(self, worker: int) -> None:
        for member in self._members[worker]:
            super().on_worker_finished(member)


def is_transfer(event: Event) -> bool:
    """Return whether an event has a row in the ledger."""
    return isinstance(event.op, SendOp) or (isinstance(event.op, CollectiveOp) and event.op.purpose != DIAGNOSTIC)


def build_ledger(mesh: MeshShape, transfers: Sequence[Event], symmetry: WorkerSymmetry | None) -> Ledger:
    """Return the ledger of all workers, given the transfers of the simulated ones.

    Rows are ordered by step, and then by the position in the program of the sender or first rank.
    """
    ledger = _make_ledger(mesh)
    entries: dict[Hashable, LedgerEntry] = {}
    by_step: dict[int, dict[int, list[Event]]] = defaultdict(lambda: defaultdict(list))
    for event in sorted(transfers, key=lambda event: event.places[0]):
        by_step[event.step][event.places[0].worker].append(event)
    for step, by_worker in sorted(by_step.items()):
        rows = _list_own_rows(by_worker) if symmetry is None else _list_symmetric_rows(by_worker, symmetry)
        for event, workers in rows:
            key = id(event.op), id(event.plan), workers
            if key not in entries:
                entries[key] = _make_entry(ledger, event, workers)
            ledger.add(step, entries[key], event.start, event.end)
    return ledger


def _list_own_rows(by_worker: Mapping[int, list[Event]]) -> Iterator[tuple[Event, tuple[int, ...]]]:
    for events in by_worker.values():
        for event in events:
            yield event, (event.places[0].worker, event.op.to) if isinstance(event.op, SendOp) else event.members


def _list_symmetric_rows(
    by_worker: Mapping[int, list[Event]], symmetry: WorkerSymmetry
) -> Iterator[tuple[Event, tuple[int, ...]]]:
    """Yield each simulated transfer with the workers of every channel that it stands for."""
    channels = symmetry.roles.channels
    with_roles = {}
    for first, events in by_worker.items():
        roles = {channel: role for role, channel in channels[first].items()}
        with_roles[first] = [(event, roles[_find_channel(event, symmetry)]) for event in events]
    for worker, first in enumerate(symmetry.representative):
        led = {role: channel.members for role, channel in channels[worker].items() if channel.members[0] == worker}
        yield from ((event, led[role]) for event, role in with_roles.get(first, ()) if role in led)


def _find_channel(event: Event, symmetry: WorkerSymmetry) -> Channel:
    worker = event.places[0].worker
    if isinstance(event.op, SendOp):
        return Channel("", 0, (worker, event.op.to))
    assert isinstance(event.op, CollectiveOp)
    return symmetry.get_channel(event.op.axis, worker)


def _make_entry(ledger: Ledger, event: Event, workers: tuple[int, ...]) -> LedgerEntry:
    if isinstance(event.op, SendOp):
        return replace(ledger.make_send_entry(event.op), workers=workers)
    assert isinstance(event.op, CollectiveOp)
    assert event.plan is not None
    return ledger.make_collective_entry(event.op, [event.plan], workers)


def _make_ledger(mesh: MeshShape) -> Ledger:
    return Ledger(mesh, lambda ops: ())  # events bring their algorithms
