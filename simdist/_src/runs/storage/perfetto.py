"""Export of the simulated timeline to ``trace.json``, which https://ui.perfetto.dev can open.

Each worker is a process with one row per stream (compute first), and the process ``network`` has one counter per link.
Times are simulated microseconds. The file uses events ``X``, ``C`` and ``M`` of Chrome's Trace Event Format.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic_core import to_json

from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ComputeOp,
    HandleOp,
    ReceiveOp,
    SendOp,
    SleepOp,
    StreamOp,
)
from simdist._src.clock.timing.event.types import Event, Op
from simdist._src.clock.timing.graph.tasks import COMPUTE
from simdist._src.clock.timing.lockstep_clock import StepTimes
from simdist._src.runs.storage.pipeline_events import number_micro_batches
from simdist._src.worker.program.mesh_shape import MeshShape

#: number of steps traced; longer traces add little and are too large to load
MAX_TRACE_STEPS = 5
#: maximum numbers of workers and links traced, to keep the timeline readable
MAX_TRACE_WORKERS = 64
MAX_TRACE_LINKS = 32
#: name of the row that shows a worker waiting for messages
WAIT_ROW = "waits for messages"
#: key in ``otherData`` for each link's mean load over the traced steps, in percent of its capacity
LINK_LOAD_KEY = "load of links"


class LinkUtilization(NamedTuple):
    """Link utilization as a piecewise constant function of simulated time.

    Attributes:
        seconds: the times at which utilization changes, ascending; shape [changes].
        percent: each link's utilization from that time on, in percent of capacity; shape [changes, links].
    """

    seconds: NDArray[np.float64]
    percent: NDArray[np.float64]


class _Span(NamedTuple):
    """An operation with its start and end on each of ``workers``."""

    row: str
    title: str
    args: dict[str, Any]
    workers: Sequence[int]
    starts: Sequence[float]
    ends: Sequence[float]


class PerfettoTrace:
    """Collects the simulated timeline and network link utilization of a run's first steps, for the Perfetto viewer.

    Args:
        by_step: whether to add the step number to each event of an asynchronous run. Pipeline runs always add it.
    """

    def __init__(self, workers: int, by_step: bool = False) -> None:
        self._workers = workers
        self._by_step = by_step
        #: The name of each traced worker.
        self._drawn = {worker: f"worker {worker}" for worker in range(min(workers, MAX_TRACE_WORKERS))}
        self._pipeline: dict[str, Any] = {}
        self._spans: list[_Span] = []
        self._steps = self._overlapped_steps = 0
        self._in_flight = False
        self._busy_until: dict[tuple[int, str], float] = {}
        self._links: Sequence[str] = ()
        self._uses: list[LinkUtilization] = []
        self._no_links = "not drawn"

    @property
    def is_empty(self) -> bool:
        """Whether no step and no event has been added."""
        return not (self._steps or self._spans)

    @property
    def full(self) -> bool:
        """Whether the trace already holds the maximum number of steps."""
        return self._steps >= MAX_TRACE_STEPS

    def add_step(self, step: int, times: StepTimes) -> None:
        """Draw each worker's computations and collectives in training step ``step``, at their simulated ``times``.

        The first ``MAX_TRACE_STEPS`` steps are drawn. So are the first ``MAX_TRACE_STEPS`` steps that start or end with
        a non-blocking collective in flight.
        """
        timing = times.timing
        overlaps, self._in_flight = self._in_flight or bool(timing.in_flight), bool(timing.in_flight)
        if self.full and not (overlaps and self._overlapped_steps < MAX_TRACE_STEPS):
            return
        self._steps += 1
        self._overlapped_steps += overlaps
        columns = max(self._drawn) + 1
        begins = (times.start + timing.begin[:, :columns]).tolist()
        ends = (times.start + timing.end[:, :columns]).tolist()
        for task, begin, end in zip(timing.graph.tasks, begins, ends, strict=True):
            if task.is_diagnostic:
                continue
            title = _title(task.ops)
            # A collective in a group of one takes no time.
            drawn = [worker for worker in self._drawn if end[worker] > begin[worker]]
            parts = [(task, drawn)] if drawn else []
            if task.is_unequal and timing.groups is not None:
                parts = [(task.select_worker(timing.groups, worker), [worker]) for worker in drawn]
            for drawn_task, workers in parts:
                times_by_worker = ([column[worker] for worker in workers] for column in (begin, end))
                self._spans.append(
                    _Span(task.row, title, {"step": step, **_args(drawn_task.ops)}, workers, *times_by_worker)
                )

    def add_events(self, events: Iterable[Event], mesh: MeshShape, steps: int) -> None:
        """Draw the operations of an asynchronous or pipeline-parallel run at their simulated start and end times.

        ``events`` must include all operations of the first ``steps`` training steps. In a pipeline, every event shows
        its step. Forward and backward passes also show their micro-batch, and sends show their destination rank.
        """
        staged = mesh.stages > 1
        if staged:
            self._select_stages(mesh, steps)
        # A queued message is drawn from its departure, without the time that it waited for earlier ones.
        timed = [(event.departure or event.start, event) for event in events]
        # A stream's wait is omitted, because it would only repeat the span of the awaited collective.
        timed = [pair for pair in timed if not isinstance(pair[1].op, StreamOp)]
        numbers = number_micro_batches(event for _, event in timed) if staged else {}
        for start, event in sorted(timed, key=lambda pair: pair[0]):
            args = {"step": event.step} if staged or self._by_step else {}
            if isinstance(event.op, ComputeOp) and event.places[0] in numbers:
                args["micro_batch"] = numbers[event.places[0]]
            elif staged and isinstance(event.op, SendOp):
                args["to"] = event.op.to
            self.add_event(event.op, event.members, start, event.end, **args)

    def _select_stages(self, mesh: MeshShape, steps: int) -> None:
        """Limit the trace to all ranks of the first few pipelines, and record that it covers ``steps`` steps."""
        pipelines = mesh.list_groups("stages")[: max(1, MAX_TRACE_WORKERS // mesh.stages)]
        axes = [axis for axis in ("replicas", "stages", "shards", "tensor") if mesh.size(axis) > 1]
        self._pipeline = {"workers": pipelines[0], "steps": steps}
        titles = {axis: axis.removesuffix("s") for axis in axes}
        self._drawn = {
            worker: f"worker {worker} ({', '.join(f'{titles[axis]} {mesh.place(axis, worker)}' for axis in axes)})"
            for worker in sorted(chain.from_iterable(pipelines))
        }

    def add_event(self, op: Op, workers: Iterable[int], start: float, end: float, **more: Any) -> None:
        """Draw ``op`` from ``start`` to ``end`` seconds on each of ``workers``' timelines. Call in order of ``start``.

        Operations that overlap on the same stream of a worker, such as concurrent messages, get separate rows.
        ``more`` is added to the event's arguments.
        """
        if not end > start:
            return
        stream = _stream(op)
        title = _title([op])
        args = {**more, **_args([op])}
        for worker in {worker for worker in workers if worker in self._drawn}:
            number = 1
            while start < self._busy_until.get((worker, row := _numbered(stream, number)), 0.0):
                number += 1
            self._busy_until[worker, row] = end
            self._spans.append(_Span(row, title, args, (worker,), (start,), (end,)))

    def add_link_use(self, links: Sequence[str], use: LinkUtilization) -> None:
        """Add one step's utilization over time (``use``) of the network links whose names are ``links``."""
        self._links = links
        self._uses.append(use)

    def omit_links(self, reason: str) -> None:
        """Record why the trace does not show the utilization of network links."""
        self._no_links = reason

    @disable_full_gc(PLAN_THRESHOLD)
    def write(self, path: Path) -> None:
        """Write the collected timeline to ``path`` as JSON."""
        path.write_bytes(to_json(self.to_dict()))  # the json module is slow

    def to_dict(self) -> dict[str, Any]:
        """Return the collected timeline in Chrome's Trace Event Format."""
        counters, links, load = self._counter_events()
        later = f", and up to {MAX_TRACE_STEPS} with non-blocking collectives" if self._steps > MAX_TRACE_STEPS else ""
        return {
            "traceEvents": [*self._metadata_events(), *self._duration_events(), *counters],
            "displayTimeUnit": "ms",
            "otherData": {
                "times": "simulated microseconds",
                "steps": f"the first {self._pipeline.get('steps', MAX_TRACE_STEPS)} at most{later}",
                "workers": f"{len(self._drawn)} of {self._workers}",
                "links": links,
                LINK_LOAD_KEY: load,
                **({"pipeline": self._pipeline} if self._pipeline else {}),
            },
        }

    # -- events ------------------------------------------------------------------------------------------------------

    def _rows(self) -> dict[str, int]:
        """Map each timeline row's name to its display position: ``compute`` first, then the others alphabetically."""
        names = sorted({span.row for span in self._spans}, key=lambda row: (row != COMPUTE, row))
        return {name: number for number, name in enumerate(names)}

    def _metadata_events(self) -> Iterator[dict[str, Any]]:
        rows = self._rows()
        used = {(worker, span.row) for span in self._spans for worker in span.workers}
        for worker, name in self._drawn.items():
            yield _metadata("process_name", worker, 0, name=name)
            yield _metadata("process_sort_index", worker, 0, sort_index=worker)
            for row, number in rows.items():
                if (worker, row) in used:
                    yield _metadata("thread_name", worker, number, name=row)
                    yield _metadata("thread_sort_index", worker, number, sort_index=number)
        if self._uses:
            yield _metadata("process_name", self._workers, 0, name="network")
            yield _metadata("process_sort_index", self._workers, 0, sort_index=self._workers)

    def _duration_events(self) -> Iterator[dict[str, Any]]:
        rows = self._rows()
        for row, title, args, workers, starts, ends in self._spans:
            tid = rows[row]
            for pid, start, end in zip(workers, starts, ends, strict=True):
                begin = start * 1e6
                yield {
                    "ph": "X",
                    "name": title,
                    "pid": pid,
                    "tid": tid,
                    "ts": begin,
                    "dur": end * 1e6 - begin,
                    "args": args,
                }

    def _counter_events(self) -> tuple[list[dict[str, Any]], str, dict[str, float]]:
        """Build the trace's counter tracks, which plot the utilization of the busiest links over time.

        Returns (the counter events, a caption that says how many links are shown, mean load in percent by link name).
        """
        if not self._uses:
            return [], self._no_links, {}
        seconds = np.unique(np.concatenate([use.seconds for use in self._uses]))
        # where two steps overlap, show the higher utilization
        percent = np.max([_sample_utilization(use, seconds) for use in self._uses], axis=0)
        carried = np.diff(seconds) @ percent[:-1]
        busiest: list[int] = np.argsort(-carried, kind="stable")[:MAX_TRACE_LINKS].tolist()
        chosen = sorted(link for link in busiest if carried[link] > 0)
        events = []
        for link in chosen:
            values = np.round(percent[:, link], 6)  # summed rates may miss 100 because of rounding
            changes = np.flatnonzero(np.diff(values, prepend=0.0))
            events += [
                {
                    "ph": "C",
                    "name": self._links[link],
                    "pid": self._workers,
                    "ts": at * 1e6,
                    "args": {"percent of capacity": value},
                }
                for at, value in zip(seconds[changes].tolist(), values[changes].tolist(), strict=True)
            ]
        busy = int(np.count_nonzero(carried > 0))
        load = np.round(carried / max(seconds[-1] - seconds[0], 1e-30), 3)
        description = f"the busiest {len(chosen)} of {busy} in use, of {len(self._links)} in all"
        return events, description, dict(zip(self._links, load.tolist(), strict=True))


def _sample_utilization(use: LinkUtilization, seconds: NDArray[np.float64]) -> NDArray[np.float64]:
    """Sample link utilization at the given times, shape [times, links]; zero before the first change."""
    at = np.searchsorted(use.seconds, seconds, side="right") - 1
    values: NDArray[np.float64] = np.where(at[:, None] >= 0, use.percent[at], 0.0)
    return values


def _metadata(what: str, pid: int, tid: int, **args: Any) -> dict[str, Any]:
    return {"ph": "M", "name": what, "pid": pid, "tid": tid, "args": args}


def _numbered(stream: str, number: int) -> str:
    return stream if number == 1 else f"{stream} ({number})"


def _stream(op: Op) -> str:
    """Return the name of the trace row on which to draw ``op``, such as ``compute`` or a collective's mesh axis."""
    if isinstance(op, CollectiveOp):
        return op.axis
    if isinstance(op, ComputeOp):
        return COMPUTE
    if isinstance(op, SendOp):
        return f"to worker {op.to}"
    return "sleep" if isinstance(op, SleepOp) else WAIT_ROW


def _title(ops: Sequence[Op]) -> str:
    first = ops[0]
    if isinstance(first, CollectiveOp):
        more = f" and {len(ops) - 1} more" if len(ops) > 1 else ""
        return f"{first.op} {first.tensor}{more}"
    if isinstance(first, ComputeOp):
        what = first.what if first.tensor or first.what != first.purpose else ""
        return " ".join(word for word in (first.purpose, first.tensor, what) if word) or COMPUTE
    if isinstance(first, SendOp):
        return f"send {first.tensor}"
    return "wait" if isinstance(first, (HandleOp, ReceiveOp)) else "sleep"


def _args(ops: Sequence[Op]) -> dict[str, Any]:
    first = ops[0]
    if isinstance(first, CollectiveOp):
        payload = sum(op.payload_bytes for op in ops if isinstance(op, CollectiveOp))
        return {"payload_bytes": payload, "axis": first.axis, "purpose": first.purpose, "codec": first.codec}
    if isinstance(first, ComputeOp):
        return {"flops": first.flops, "memory_bytes": first.memory_bytes}
    if isinstance(first, SendOp):
        return {"payload_bytes": first.payload_bytes, "purpose": first.purpose, "codec": first.codec}
    return {}
