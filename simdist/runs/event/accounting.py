"""What an event loop tells, put into the ledger, the rows of ``steps.parquet``, and a time line."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from simdist.communication.descriptors import CollectiveOp, SendOp, WaveOps
from simdist.communication.event_log import Reported
from simdist.communication.ledger import Entry, Ledger
from simdist.results.io.perfetto import STEPS as DRAWN_STEPS
from simdist.results.io.perfetto import PerfettoTrace
from simdist.timing.event.clock import Timeline
from simdist.timing.event.types import DIAGNOSTIC, Event
from simdist.timing.lockstep_clock import Exposure

#: takes the bytes that all workers sent in a step, and its other columns
AddRow = Callable[[int, dict[str, Any]], None]


class EventBooks(ABC):
    """Hears what happens and books it.

    Args:
        note: takes the step and the rest of a diagnostic row.

    Attributes:
        step: the last one that has a row.
    """

    def __init__(
        self,
        ledger: Ledger,
        timeline: Timeline,
        workers: int,
        add_row: AddRow,
        note: Callable[[int, dict[str, Any]], None] = lambda step, row: None,
    ) -> None:
        self.ledger = ledger
        self.timeline = timeline
        self.workers = workers
        self.add_row = add_row
        self.note = note
        self.step = 0
        self._seconds = 0.0
        self._busy = 0.0
        self._exposure = Exposure()
        self._drawn: list[Event] = []
        self._drawn_until = math.inf

    @abstractmethod
    def asked(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def noted(self, worker: int, step: int, row: dict[str, Any]) -> None:
        self.note(row.get("step", step), {key: value for key, value in row.items() if key != "step"})

    def over(self, event: Event, step: int) -> None:
        if event.start < self._drawn_until:
            self._drawn.append(event)
        op = event.op
        if isinstance(op, CollectiveOp) and op.purpose != DIAGNOSTIC:
            assert event.plan is not None
            self.transferred(event, step, self.ledger.entry(op, [event.plan], event.members))
        elif isinstance(op, SendOp):
            self.transferred(event, step, self.ledger.message(op, event.members[0]))

    @abstractmethod
    def transferred(self, event: Event, step: int, entry: Entry) -> None:
        """Book a transfer that is over."""

    @abstractmethod
    def reported(self, worker: int, report: Reported) -> None: ...

    def finish(self, trace: PerfettoTrace | None) -> dict[str, Any]:
        """Draw what began before the steps that fit into a time line were over, and return the summary's byte counts.

        These hold what travelled after the last step, too: they are the ledger's own totals.
        """
        if trace is not None:
            for event in sorted(self._drawn, key=lambda event: event.start):
                if event.start < self._drawn_until:
                    trace.add_event(event.op, event.members, event.start, event.end)
        total = self.ledger.total_bytes
        return {
            "sent_bytes_total": total,
            "sent_bytes_per_worker_per_step": total / self.workers / self.step if self.step else 0.0,
        }

    def _row(self, step: int, seconds: float, busy: float, sent: int, report: dict[str, Any]) -> None:
        """Add a step's row; ``seconds`` and ``busy``, the workers' mean time of computing, count from the beginning."""
        self.step = step
        if step == DRAWN_STEPS:
            self._drawn_until = seconds
        passed, computed = seconds - self._seconds, busy - self._busy
        self._seconds, self._busy = seconds, busy
        times = {
            "simulated_seconds": seconds,
            "compute_seconds": computed,
            "exposed_comm_seconds": self._exposure.of(passed, computed),
        }
        self.add_row(sent, {"step": step, **report, **times})


class ByArrival(EventBooks):
    """Books of programs that depend on time: steps are those of the worker that reports anything.

    A transfer is booked under the step that was under way when it ended: the last reported one plus one.
    """

    _sent = 0

    def asked(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def transferred(self, event: Event, step: int, entry: Entry) -> None:
        self.ledger.add(self.step + 1, entry, event.start, event.end)
        self._sent += entry.sent_bytes_total

    def reported(self, worker: int, report: Reported) -> None:
        step, numbers = report
        if numbers:
            busy = sum(map(self.timeline.compute_seconds, range(self.workers))) / self.workers
            sent, self._sent = self._sent, 0
            self._row(step, self.timeline.clock(worker), busy, sent, numbers)


class _Ended(NamedTuple):
    """When a worker ended a step, how long it had computed by then, how much of the step's traffic hid, its report."""

    seconds: float
    busy: float
    hidden: float
    numbers: dict[str, Any]


class ByStep(EventBooks):
    """Books of programs that do not depend on time: each worker takes its steps at its own pace.

    A transfer belongs to the step in which its sender, or a collective's first member, asked for it. A step has its row
    when everybody has ended it, or has left, and all its transfers are over. So steps, bytes and the ledger's order are
    those of the programs, under any network.

    Attributes:
        last: no later step is booked: where a run was stopped, some workers had got further.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.last = math.inf
        self._left: dict[int, _Ended] = {}
        self._under_way: Counter[int] = Counter()
        self._sent: Counter[int] = Counter()
        self._reports: dict[int, dict[int, _Ended]] = defaultdict(dict)
        self._hidden = [0.0] * self.workers
        self._booked: list[tuple[int, Event, Entry]] = []

    def asked(self, worker: int, step: int, ops: WaveOps) -> None:
        self._under_way[step] += sum(isinstance(op, SendOp) for op in ops)

    def transferred(self, event: Event, step: int, entry: Entry) -> None:
        self._booked.append((step, event, entry))
        self._sent[step] += entry.sent_bytes_total
        if isinstance(event.op, SendOp):
            self._under_way[step] -= 1
            self._end_steps()

    def reported(self, worker: int, report: Reported) -> None:
        step, numbers = report
        line = self.timeline
        before, self._hidden[worker] = self._hidden[worker], line.hidden_seconds(worker)
        hidden = max(0.0, self._hidden[worker] - before)
        self._reports[step][worker] = _Ended(line.clock(worker), line.compute_seconds(worker), hidden, numbers)
        self._end_steps()

    def left(self, worker: int) -> None:
        """Hear that a worker's program has ended."""
        self._left[worker] = _Ended(self.timeline.clock(worker), self.timeline.compute_seconds(worker), 0.0, {})
        self._end_steps()

    def _is_over(self, step: int) -> bool:
        reports = self._reports[step]
        if not reports or self._under_way[step] or len(reports) + len(self._left) < self.workers:
            return False
        return len(reports.keys() | self._left.keys()) == self.workers

    def _end_steps(self) -> None:
        step = self.step + 1
        while step <= self.last and self._is_over(step):
            found = [one for _, one in sorted({**self._left, **self._reports.pop(step)}.items())]
            del self._under_way[step]
            seconds = max(self._seconds, *(one.seconds for one in found))
            busy = sum(one.busy for one in found) / self.workers
            numbers = _mean([{**one.numbers, "hidden_comm_seconds": one.hidden} for one in found])
            self._row(step, seconds, busy, self._sent.pop(step, 0), numbers)
            step += 1

    def finish(self, trace: PerfettoTrace | None) -> dict[str, Any]:
        for step, event, entry in sorted(self._booked, key=lambda one: (one[0], one[1].places[0])):
            if step <= self.step:
                self.ledger.add(step, entry, event.start, event.end)
        self._booked = []
        return super().finish(trace)


def _mean(reports: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the mean of what workers report, by column, over those that do."""
    found: dict[str, list[float]] = defaultdict(list)
    for report in reports:
        for name, value in report.items():
            if value is not None:
                found[name].append(value)
    # what all say alike stays as it is, to the bit
    return {name: x[0] if len(set(x)) == 1 else math.fsum(x) / len(x) for name, x in found.items()}
