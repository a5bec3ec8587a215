"""The recording of one rank's computation and communication as a graph on CUDA-like streams.

The host is taken to be infinitely fast, so an operation starts as soon as its stream and the events that it waits for
allow. :mod:`simdist._src.clock.timing.overlap.streams` turns a recorded step back into tasks.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from simdist._src.base.compute_types import add_operators
from simdist._src.clock.communication.descriptors import ComputeOp, SendOp, StepOps, StreamOp, WaveOps


@dataclass(eq=False)
class Entry:
    """Operations that start together on a stream, once the entries ``after`` have ended.

    Attributes:
        action, tag: See :class:`StreamOp`.
        pending: For a point-to-point transfer, whether the script has yet to wait for it.
    """

    ops: WaveOps
    stream: Lane | None
    after: frozenset[Entry] = frozenset()
    action: str = "run"
    tag: int = 0
    pending: bool = False


@dataclass(eq=False)
class Lane:
    """A stream of a kind that :class:`StreamOp` lists. ``frontier`` is what its next operation waits for."""

    kind: str
    frontier: frozenset[Entry] = field(default_factory=frozenset)


class Recorder:
    """The current step of a rank.

    Args:
        take_compute: Returns the computation since its last call.

    Attributes:
        current: The stream on which the script's operations are issued.
        list_futures: Returns the streams of the futures that the script still holds.
        steps: The number of steps that have ended.
        provisional: Functions that finalize entries of this step, and are called before it ends.
    """

    def __init__(self, take_compute: Callable[[], Sequence[ComputeOp]]) -> None:
        self.main = self.current = Lane("main")
        self.provisional: list[Callable[[], object]] = []
        self.take_compute = take_compute
        self.list_futures: Callable[[], Iterable[Lane | None]] = tuple
        self.steps = 0
        self._entries: list[Entry] = []
        #: What the host has waited for, and so every later operation as well.
        self._host: frozenset[Entry] = frozenset()
        #: The tags of the collectives that may still be in flight, and those that are free again after this step.
        self._held: set[int] = set()
        self._released: set[int] = set()

    def flush(self) -> None:
        """Put the computation so far on the current stream."""
        for op in _join_traffic(self.take_compute()):
            self.add((op,), self.current)

    def add(self, ops: WaveOps, stream: Lane | None, after: Iterable[Entry] = (), **fields: Any) -> Entry:
        """Append operations to a stream or, if it is None, let them run on their own."""
        waits = self._host.union(after, stream.frontier if stream else ())
        self._entries.append(entry := Entry(ops, stream, waits, **fields))
        if stream is not None:
            stream.frontier = frozenset([entry])
        return entry

    def mark(self, stream: Lane | None = None) -> frozenset[Entry]:
        """Return an event: all work issued so far on a stream, by default the current one."""
        self.flush()
        return (stream or self.current).frontier

    def wait(self, event: Iterable[Entry], stream: Lane | None = None) -> None:
        """Make the later work of a stream, by default the current one, wait for an event."""
        self.flush()
        stream = stream or self.current
        stream.frontier = stream.frontier.union(event)

    def block_host(self, event: Iterable[Entry] | None = None) -> None:
        """Make all later work wait for an event or, if it is None, for all streams."""
        self.flush()
        if event is None:
            event = {entry.stream: entry for entry in self._entries if entry.stream is not None}.values()
        joined = frozenset(event)
        if not joined <= self._host:
            self._host = frozenset([self.add((), None, joined)])

    @contextmanager
    def use(self, stream: Lane) -> Iterator[None]:
        """Make ``stream`` the current one within the block."""
        self.flush()
        previous = self.current
        self.current = stream
        try:
            yield
        finally:
            self.flush()
            self.current = previous

    def hold_tag(self) -> int:
        """Return the lowest tag that no collective of this step, and none still in flight, uses."""
        self._held.add(tag := next(tag for tag in itertools.count() if tag not in self._held))
        return tag

    def release_tag(self, tag: int) -> None:
        """Allow later steps to use a tag again, because its collective has been waited for."""
        self._released.add(tag)

    def end_step(self) -> StepOps:
        """Return the step's operations and start the next step, which waits for all streams.

        Collectives, futures and messages that the script has not waited for stay in flight.
        """
        self.flush()
        while self.provisional:
            self.provisional.pop()()
        postponed = self._find_postponed()
        entries = self._entries
        self._entries = [entry for entry in self._entries if entry in postponed]
        for entry in (entry for entry in entries if entry.pending):
            if isinstance(op := entry.ops[0], SendOp):
                entry.ops = (replace(op, wait=False),)
            else:
                self._entries.append(entry)
        carried = set(self._entries)
        places = {entry: place for place, entry in enumerate(entry for entry in entries if entry not in carried)}
        numbers: dict[Lane | None, int] = {}
        waves = []
        for entry, place in places.items():
            kind = "own" if entry.stream is None else entry.stream.kind
            # Numbering the streams by first use makes equal steps equal, even if each creates its own streams.
            stream = 0 if kind in ("own", "main") else numbers.setdefault(entry.stream, len(numbers))
            after = sorted(place - places[earlier] for earlier in entry.after if earlier in places)
            waves.append((*entry.ops, StreamOp(0.0, kind, stream, tuple(after), entry.action, entry.tag)))
        for entry in entries:
            entry.after &= postponed
        awaited = {entry.tag for entry in postponed if entry.action == "wait"}
        self._held -= self._released - awaited
        self._released = awaited
        self._host = frozenset()
        self.steps += 1
        return tuple(waves)

    def _find_postponed(self) -> set[Entry]:
        """Return the waits and callbacks of futures that nothing in this step needs, but that a later one may."""
        streams = {stream for stream in self.list_futures() if stream is not None and stream.kind == "callback"}
        needed = {*self.main.frontier, *self._host}
        postponed = set()
        for entry in reversed(self._entries) if streams else ():
            if entry.stream in streams and entry not in needed:
                postponed.add(entry)
            else:
                needed |= entry.after
        return postponed


def _join_traffic(ops: Sequence[ComputeOp]) -> Sequence[ComputeOp]:
    """Add a pass's other operators to its largest matmuls, because the host issues both while either runs."""
    passes = [op for op in ops if op.operators is not None]
    if len(passes) < 2 or (traffic := passes[-1]).flops:
        return ops
    largest = max(passes, key=lambda op: op.flops)
    joined = replace(largest, operators=add_operators([largest.operators, traffic.operators]))
    return [joined if op is largest else op for op in ops if op is not traffic]
