"""Event simulation (*replay*) of a step's task graph, in which concurrent transfers share links fairly.

The replay times steps whose collectives contend for links. It is also the reference implementation for
:mod:`simdist._src.clock.timing.graph.closed_form`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial

import numpy as np

from simdist._src.base.errors import RunError
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.segments import SegmentPipeline
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.event.executor import GraphExecutor
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.graph.closed_form import TaskTimes
from simdist._src.clock.timing.graph.symmetry import find_symmetry
from simdist._src.clock.timing.graph.tasks import SKIPPED, GraphTask, StepGraph

#: Limit on messages x workers for a replay without symmetry reduction; each message may change the rate of one flow per
#: worker. A replay of this size takes about a day.
MAX_REPLAY_SIZE = 10**11
#: So many messages cost as much to simulate as one task of one worker.
_MESSAGES_PER_TASK = 32


class FlowReplay(GraphExecutor):
    """Event-driven executor that runs the same task graph on all workers.

    Args:
        network: routes and links between the workers.
        planner: selects the collective algorithm of each group.
        seconds: duration of each compute or sleep task; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        clock: absolute simulated time at the start of the step.
        watch: callback invoked with (time, bit/s in use on each link) whenever the link usage changes.
        use_symmetry: simulate one representative of each set of workers, process groups and messages that behave
            identically. This is faster and gives the same times.
    """

    def __init__(
        self,
        graph: StepGraph,
        network: Network,
        planner: AlgorithmSelector,
        seconds: Floats,
        lag: Floats,
        clock: float = 0.0,
        watch: Callable[[float, Floats], None] | None = None,
        *,
        use_symmetry: bool = False,
    ) -> None:
        self._graph = graph
        self._planner = planner
        # Time-varying links and unequal sizes break the symmetry, and ``watch`` needs the usage of every link.
        self._symmetry = None
        if use_symmetry and not (network.varies or graph.is_unequal or watch):
            self._symmetry = find_symmetry(graph, network, planner, seconds, lag)
        if self._symmetry is not None:
            seconds = seconds[:, self._symmetry.classes.representatives]
            lag = lag[self._symmetry.classes.representatives]
        self._seconds = seconds
        self._lag = lag
        sharing = self._symmetry.classes.sharing if self._symmetry else None
        super().__init__(len(lag), SimulatedTransport(network, clock, watch, sharing))
        self._begins = np.zeros(seconds.shape)
        self._ends = np.zeros(seconds.shape)
        #: How many ranks have reached each collective, by task index and process group.
        self._arrivals: dict[tuple[int, int], int] = defaultdict(int)

    def run(self) -> TaskTimes:
        """Return the start and end time of each task on each worker.

        Raises:
            RunError: if a transfer waits for a link that never recovers, or there are too many messages to simulate.
        """
        messages = self._count_messages() if self._symmetry is None else 0
        for worker, start in enumerate(self._lag.tolist()):
            self._carrier.call_at(start, partial(self._launch, worker, self._graph, self._seconds[:, worker].tolist()))
        while self._carrier.skip_to_next_event():
            self._process_due_events()
        assert not any(running.remaining for running in self._running.values()), (
            "tasks may only depend on earlier tasks"
        )
        self._processors.clear()  # they refer to this replay, which only a full garbage collection would then free
        finish = np.maximum(self._ends.max(axis=0, initial=0.0), self._lag)
        times = TaskTimes(self._begins, self._ends, finish, self._seconds.size + messages / _MESSAGES_PER_TASK)
        return times if self._symmetry is None else times.spread(self._symmetry.classes.worker_of)

    def _count_messages(self) -> int:
        """Return the messages of the step, or raise RunError if simulating each one would take days."""
        messages = 0
        workers = len(self._lag)
        for task in self._graph.tasks:
            if task.collective is not None and not task.is_diagnostic:
                for index in range(len(self._planner.groups.by_axis[task.collective.axis])):
                    messages += self._planner.tabulate_messages(*task.transfer, index).count
                if messages * workers > MAX_REPLAY_SIZE:
                    raise RunError(
                        f"got a step in which the collectives of {workers} workers contend for links asymmetrically: "
                        f"simulating its {messages:.1e} or more messages individually would take days; expected "
                        "symmetric workers (network.topology star, rail-optimised or two-level, "
                        "network.routing=shortest, equal compute speeds), fewer workers, or no overlap "
                        "(overlap.policy=none)"
                    )
        return messages

    def _communicate(self, worker: int, number: int) -> None:
        task = self._graph.tasks[number]
        op = task.collective
        assert op is not None, "lockstep programs send no point-to-point messages"
        if self._symmetry is None:
            group = self._planner.groups.group_of(op.axis, worker)
            index = self._planner.groups.index_of(op.axis, worker)
        else:
            index, group = self._symmetry.find_group(op.axis, worker)
        self._arrivals[number, index] += 1
        if self._arrivals[number, index] == len(group):
            task = task.select_worker(self._planner.groups, worker)
            skips = self._seconds[number, worker] == SKIPPED
            segments = None if skips or task.is_diagnostic else self._build_pipeline(task, index)
            on_end = partial(self._end_collective, number, group, self._carrier.now)
            send = partial(self._carrier.send_collective, segments, on_end)
            delays = self._planner.task_delays(task)
            self._carrier.call_after(0.0 if delays is None or skips else float(delays[index]), send)

    def _on_task_end(self, worker: int, number: int, begun: float) -> None:
        self._begins[number, worker] = begun
        self._ends[number, worker] = self._carrier.now

    def _end_collective(self, number: int, group: tuple[int, ...], begun: float) -> None:
        for worker in group:
            self._end(worker, number, begun)

    def _build_pipeline(self, task: GraphTask, index: int) -> SegmentPipeline:
        """Return the messages of a collective task in process group ``index``."""
        if self._symmetry is None:
            return self._planner.build_pipeline(task.transfer, index)
        channel = self._symmetry.channels[task.transfer[0], index]
        return self._planner.build_pipeline(task.transfer, index, self._symmetry.classes, channel)
