"""Event-loop listeners that record a run's transfers, its ``steps.parquet`` rows and its Perfetto trace."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp, WaveOps
from simdist._src.clock.communication.event_log import StepMetrics, average_metrics
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.types import DIAGNOSTIC, Event
from simdist._src.clock.timing.lockstep_clock import ExposedTimeTracker
from simdist._src.runs.storage.perfetto import MAX_TRACE_STEPS, PerfettoTrace
from simdist._src.runs.storage.pipeline_events import count_trace_steps
from simdist._src.runs.storage.step_columns import derive_columns

#: Callback that receives the bytes sent by all workers in a step, and the step's other columns.
AddRow = Callable[[int, dict[str, Any]], None]


class EventAccounting(ABC):
    """Base class for listeners that record the transfers and step times of an event loop.

    Args:
        add_diagnostics: callback that receives a step number and a diagnostics row.

    Attributes:
        step: the last step for which a row was added.
    """

    def __init__(
        self,
        ledger: Ledger,
        timeline: EventClock,
        workers: int,
        add_row: AddRow,
        note: Callable[[int, dict[str, Any]], None] = lambda step, row: None,
    ) -> None:
        self.ledger = ledger
        self.timeline = timeline
        self.workers = workers
        self.add_row = add_row
        self.add_diagnostics = note
        self.step = 0
        self._seconds = 0.0
        self._busy = 0.0
        self._exposure = ExposedTimeTracker()
        self._traced: list[Event] = []
        self._trace_steps = MAX_TRACE_STEPS
        self._trace_until = math.inf

    @abstractmethod
    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def on_diagnostic(self, worker: int, step: int, row: dict[str, Any]) -> None:
        self.add_diagnostics(row.get("step", step), {key: value for key, value in row.items() if key != "step"})

    def on_completed(self, event: Event, step: int) -> None:
        if event.start < self._trace_until:
            self._traced.append(event)
        op = event.op
        if isinstance(op, CollectiveOp) and op.purpose != DIAGNOSTIC:
            assert event.plan is not None
            self.record_transfer(event, step, self.ledger.make_collective_entry(op, [event.plan], event.members))
        elif isinstance(op, SendOp):
            self.record_transfer(event, step, self.ledger.make_send_entry(op, event.members[0]))

    @abstractmethod
    def record_transfer(self, event: Event, step: int, entry: LedgerEntry) -> None:
        """Record a completed transfer."""

    @abstractmethod
    def on_report(self, worker: int, report: StepMetrics) -> None: ...

    def finish(self, trace: PerfettoTrace | None) -> dict[str, Any]:
        """Add the recorded events to the Perfetto ``trace``, and return the byte counts for ``summary.json``.

        The counts cover all transfers, including those after the last step.
        """
        if trace is not None:
            events = [event for event in self._traced if event.start < self._trace_until]
            trace.add_events(events, self.ledger.mesh, min(self.step, self._trace_steps))
        total = self.ledger.total_bytes
        return {
            "sent_bytes_total": total,
            "sent_bytes_per_worker_per_step": total / self.workers / self.step if self.step else 0.0,
        }

    def on_trace_complete(self, seconds: float) -> None:
        """Stop the clock's events for computations, which only the trace needs."""
        self.timeline.report_computation_until = min(seconds, self.timeline.report_computation_until)

    def _row(self, step: int, seconds: float, busy: float, sent: int, report: dict[str, Any]) -> None:
        """Add the ``steps.parquet`` row for ``step``.

        ``seconds`` (simulated time) and ``busy`` (mean compute time per worker) are totals since the start of the run.
        """
        self.step = step
        if step == 2:
            self._trace_steps = count_trace_steps(self.ledger.mesh, self._traced, MAX_TRACE_STEPS)
        if step == self._trace_steps:
            self._trace_until = seconds
            self.on_trace_complete(seconds)
        elapsed, computed = seconds - self._seconds, busy - self._busy
        self._seconds, self._busy = seconds, busy
        times = {
            "simulated_seconds": seconds,
            "compute_seconds": computed,
            "exposed_comm_seconds": self._exposure.add_step(elapsed, computed),
        }
        self.add_row(sent, {"step": step, **report, **derive_columns(report), **times})


class ArrivalAccounting(EventAccounting):
    """Records transfers and step times for runs whose results depend on timing, such as asynchronous SGD.

    A step ends whenever a worker reports metrics. Its number is the metric ``step`` if present, and otherwise the
    worker's own step. A transfer is attributed to the step in progress when it completes.
    """

    _sent = 0

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def record_transfer(self, event: Event, step: int, entry: LedgerEntry) -> None:
        self.ledger.add(self.step + 1, entry, event.start, event.end)
        self._sent += entry.sent_bytes_total

    def on_report(self, worker: int, report: StepMetrics) -> None:
        step, metrics = report
        if metrics:
            busy = sum(map(self.timeline.compute_seconds, range(self.workers))) / self.workers
            sent, self._sent = self._sent, 0
            self._row(metrics.get("step", step), self.timeline.clock(worker), busy, sent, metrics)


class _StepEnd(NamedTuple):
    """A worker's clock, cumulative compute time, hidden communication time and metrics at the end of a step."""

    seconds: float
    busy: float
    hidden: float
    numbers: dict[str, Any]


class StepAccounting(EventAccounting):
    """Records transfers and step times for runs whose workers step at their own pace without affecting results.

    A transfer is attributed to the step in which its sender (or a collective's first rank) requested it. A step's row
    is added once every worker has finished the step or exited, and all of the step's transfers have completed. Steps,
    bytes and the order of logged transfers are therefore independent of the network.

    Attributes:
        last_step: the last step to record. In a stopped run, some workers may have advanced beyond it.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.last_step = math.inf
        self._exited: dict[int, _StepEnd] = {}
        self._in_flight: Counter[int] = Counter()
        self._sent: Counter[int] = Counter()
        self._reports: dict[int, dict[int, _StepEnd]] = defaultdict(dict)
        #: All workers with a lower index have finished the next step to record, or have exited.
        self._finished = 0
        self._hidden = [0.0] * self.workers
        self._transfers: list[tuple[int, Event, LedgerEntry]] = []

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None:
        self._in_flight[step] += sum(isinstance(op, SendOp) for op in ops)

    def record_transfer(self, event: Event, step: int, entry: LedgerEntry) -> None:
        self._transfers.append((step, event, entry))
        self._sent[step] += entry.sent_bytes_total
        self.end_transfer(event, step)

    def end_transfer(self, event: Event, step: int) -> None:
        """Add the rows of the steps that waited only for this event."""
        if event.detached or isinstance(event.op, SendOp):
            self._in_flight[step] -= 1
            self._end_steps()

    def on_report(self, worker: int, report: StepMetrics) -> None:
        step, metrics = report
        timeline = self.timeline
        before, self._hidden[worker] = self._hidden[worker], timeline.hidden_seconds(worker)
        hidden = max(0.0, self._hidden[worker] - before)
        self._reports[step][worker] = _StepEnd(
            timeline.clock(worker), timeline.compute_seconds(worker), hidden, metrics
        )
        self._end_steps()

    def on_worker_finished(self, worker: int) -> None:
        """Record that a worker's program has exited."""
        self._exited[worker] = _StepEnd(self.timeline.clock(worker), self.timeline.compute_seconds(worker), 0.0, {})
        self._end_steps()

    def _is_complete(self, step: int) -> bool:
        reports = self._reports[step]
        if not reports or self._in_flight[step] + self.timeline.detached.issued[step]:
            return False
        # Resume the scan where it last stopped, because this runs after every event.
        while self._finished in reports or self._finished in self._exited:
            self._finished += 1
        return self._finished == self.workers

    def _end_steps(self) -> None:
        step = self.step + 1
        while step <= self.last_step and self._is_complete(step):
            ends = [end for _, end in sorted({**self._exited, **self._reports.pop(step)}.items())]
            del self._in_flight[step]
            self._finished = 0
            seconds = max(self._seconds, *(end.seconds for end in ends))
            busy = sum(end.busy for end in ends) / self.workers
            metrics = average_metrics([{**end.numbers, "hidden_comm_seconds": end.hidden} for end in ends])
            self._row(step, seconds, busy, self._sent.pop(step, 0), metrics)
            step += 1

    def finish(self, trace: PerfettoTrace | None) -> dict[str, Any]:
        for step, event, entry in sorted(self._transfers, key=lambda transfer: (transfer[0], transfer[1].places[0])):
            if step <= self.step:
                self.ledger.add(step, entry, event.start, event.end)
        # A launch is saved while it runs.
        self._transfers = [transfer for transfer in self._transfers if transfer[0] > self.step]
        return super().finish(trace)
