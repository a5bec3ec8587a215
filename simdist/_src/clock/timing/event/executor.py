"""Event-driven execution of one task graph per worker.

A task starts when all of its dependencies on the same worker have ended. Compute tasks share the worker's device,
sleeps run concurrently with them, and transfers share the links. Subclasses match collectives across workers: by task
index if all workers run the same graph (:mod:`simdist._src.clock.timing.graph.flow_replay`), or by issue order
(:mod:`simdist._src.clock.timing.event.clock`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from dataclasses import dataclass
from functools import partial

from simdist._src.clock.communication.descriptors import SleepOp
from simdist._src.clock.timing.compute.scheduler import DeviceScheduler
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.graph.tasks import StepGraph


@dataclass(slots=True)
class GraphState:
    """Execution state of one worker's task graph, in which ``remaining`` tasks are unfinished.

    Task i has ``pending_deps[i]`` unfinished dependencies, and lasts ``seconds[i]`` if it computes or sleeps.
    """

    graph: StepGraph
    seconds: list[float]
    pending_deps: list[int]
    remaining: int


class GraphExecutor(ABC):
    """Base of event-driven executors of one task graph at a time per worker; ``carrier`` runs timers and messages."""

    def __init__(self, workers: int, carrier: SimulatedTransport) -> None:
        self._carrier = carrier
        self._running: dict[int, GraphState] = {}
        self._processors = [DeviceScheduler(carrier, partial(self._end, worker)) for worker in range(workers)]
        self._ready: deque[tuple[int, int]] = deque()

    @abstractmethod
    def _communicate(self, worker: int, number: int) -> None:
        """Start communication task ``number`` on a worker; implementations call :meth:`_end` when it completes."""

    @abstractmethod
    def _on_task_end(self, worker: int, number: int, begun: float) -> None:
        """Handle the end of the worker's task with index ``number``, which started at ``begun`` simulated seconds."""

    def _launch(self, worker: int, graph: StepGraph, seconds: list[float]) -> None:
        """Start executing ``graph`` on a worker now; ``seconds`` holds the duration of each compute or sleep task."""
        waits = list(map(len, graph.dependencies))
        self._running[worker] = GraphState(graph, seconds, waits, len(waits))
        self._ready.extend((worker, number) for number, count in enumerate(waits) if not count)

    def _process_due_events(self) -> None:
        """Process all events that are due at the current time."""
        self._begin_ready()
        while self._carrier.is_due():
            self._carrier.run_due_events()
            self._begin_ready()

    def _begin_ready(self) -> None:
        while self._ready:
            self._begin(*self._ready.popleft())

    def _begin(self, worker: int, number: int) -> None:
        running, now = self._running[worker], self._carrier.now
        task = running.graph.tasks[number]
        if task.computes:
            self._processors[worker].add(number, running.seconds[number])
        elif isinstance(task.ops[0], SleepOp):
            self._carrier.call_at(now + running.seconds[number], partial(self._end, worker, number, now))
        else:
            self._communicate(worker, number)

    def _end(self, worker: int, number: int, begun: float) -> None:
        running = self._running[worker]
        running.remaining -= 1
        for later in running.graph.dependents[number]:
            running.pending_deps[later] -= 1
            if not running.pending_deps[later]:
                self._ready.append((worker, later))
        self._on_task_end(worker, number, begun)
