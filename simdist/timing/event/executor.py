"""Graphs of tasks, one for each worker, run event by event.

A task begins when all that it comes after has ended on its worker. Computing takes turns on the worker's device, sleep
runs beside it, and whatever travels shares the links. Who meets whom is left open: where all workers have one graph,
a task's number says it (:mod:`simdist.timing.graph.flow_replay`); else the order of asking
(:mod:`simdist.timing.event.clock`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from dataclasses import dataclass
from functools import partial

from simdist.communication.descriptors import SleepOp
from simdist.timing.compute.scheduler import Processor
from simdist.timing.event.transport import Carrier
from simdist.timing.graph.tasks import StepGraph


@dataclass(slots=True)
class Running:
    """A worker's graph under way.

    Attributes:
        seconds: of each task that computes or sleeps.
        waits: for how many tasks each one still waits.
        left: how many have not ended.
    """

    graph: StepGraph
    seconds: list[float]
    waits: list[int]
    left: int


class Executor(ABC):
    """Runs one graph at a time on each worker.

    Args:
        carrier: knows the time, and carries messages.
    """

    def __init__(self, workers: int, carrier: Carrier) -> None:
        self._carrier = carrier
        self._running: dict[int, Running] = {}
        self._processors = [Processor(carrier, partial(self._end, worker)) for worker in range(workers)]
        self._ready: deque[tuple[int, int]] = deque()

    @abstractmethod
    def _talk(self, worker: int, number: int) -> None:
        """Begin a task that involves other workers, and call :meth:`_end` when it is over."""

    @abstractmethod
    def _ended(self, worker: int, number: int, begun: float) -> None:
        """Hear that a task has just ended."""

    def _launch(self, worker: int, graph: StepGraph, seconds: list[float]) -> None:
        """Let a worker begin a graph now."""
        waits = list(map(len, graph.earlier))
        self._running[worker] = Running(graph, seconds, waits, len(waits))
        self._ready.extend((worker, number) for number, count in enumerate(waits) if not count)

    def _settle(self) -> None:
        """Let all happen that is due at this instant."""
        self._begin_ready()
        while self._carrier.is_due():
            self._carrier.happen()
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
            self._carrier.at(now + running.seconds[number], partial(self._end, worker, number, now))
        else:
            self._talk(worker, number)

    def _end(self, worker: int, number: int, begun: float) -> None:
        running = self._running[worker]
        running.left -= 1
        for later in running.graph.later[number]:
            running.waits[later] -= 1
            if not running.waits[later]:
                self._ready.append((worker, later))
        self._ended(worker, number, begun)
