"""Event simulation (*replay*) of a step's task graph, in which concurrent transfers share links fairly.

The replay times steps whose collectives contend for links. It is also the reference implementation for
:mod:`simdist.timing.graph.closed_form`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial

import numpy as np

from simdist.communication.algorithms.base import Plan, Rounds
from simdist.errors import RunError
from simdist.network.array_types import Floats
from simdist.network.flow_simulator import Route
from simdist.network.network import Network
from simdist.timing.collectives.pipelined_durations import build_timed_rounds
from simdist.timing.collectives.segments import SegmentPipeline
from simdist.timing.collectives.selection import AlgorithmSelector
from simdist.timing.event.executor import GraphExecutor
from simdist.timing.event.transport import SimulatedTransport
from simdist.timing.graph.closed_form import TaskTimes
from simdist.timing.graph.symmetry import Colors, MessagePattern, RankPairs, StepSymmetry, assign_colors, list_patterns
from simdist.timing.graph.tasks import SKIPPED, GraphTask, StepGraph
from simdist.timing.graph.uniform_closed_form import is_uniform

#: Limit on messages x workers for a replay without symmetry reduction; each message may change the rate of one flow per
#: worker. A replay of this size takes about a day.
MAX_REPLAY_SIZE = 10**11
_MAX_SYMMETRY_KEYS = 128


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
            seconds = seconds[:, self._symmetry.representatives]
            lag = lag[self._symmetry.representatives]
        self._seconds = seconds
        self._lag = lag
        super().__init__(len(lag), SimulatedTransport(self._symmetry or network, clock, watch))
        self._begins = np.zeros(seconds.shape)
        self._ends = np.zeros(seconds.shape)
        #: How many ranks have reached each collective, by task index and process group.
        self._arrivals: dict[tuple[int, int], int] = defaultdict(int)

    def run(self) -> TaskTimes:
        """Return the start and end time of each task on each worker.

        Raises:
            RunError: if a transfer waits for a link that never recovers, or there are too many messages to simulate.
        """
        if self._symmetry is None:
            self._check_replay_size()
        for worker, start in enumerate(self._lag.tolist()):
            self._carrier.call_at(start, partial(self._launch, worker, self._graph, self._seconds[:, worker].tolist()))
        while (upcoming := self._carrier.next_time()) is not None:
            self._carrier.now = upcoming
            self._process_due_events()
        assert not any(running.remaining for running in self._running.values()), (
            "tasks may only depend on earlier tasks"
        )
        finish = np.maximum(self._ends.max(axis=0, initial=0.0), self._lag)
        columns = slice(None) if self._symmetry is None else self._symmetry.worker_of
        return TaskTimes(self._begins[:, columns], self._ends[:, columns], finish[columns])

    def _check_replay_size(self) -> None:
        """Raise RunError if the step has so many messages that simulating each one would take days."""
        messages = 0
        workers = len(self._lag)
        for task in self._graph.tasks:
            if task.collective is not None and not task.is_diagnostic:
                for index in range(len(self._planner.groups.by_axis[task.collective.axis])):
                    _, rounds = build_task_rounds(task, self._planner, index)
                    messages += sum(len(transfers) * repeat for transfers, repeat in rounds)
                if messages * workers > MAX_REPLAY_SIZE:
                    raise RunError(
                        f"got a step in which the collectives of {workers} workers contend for links asymmetrically: "
                        f"simulating its {messages:.1e} or more messages individually would take days; expected "
                        "symmetric workers (network.topology star, rail-optimised or two-level, "
                        "network.routing=shortest, equal compute speeds), fewer workers, or no overlap "
                        "(overlap.policy=none)"
                    )

    def _communicate(self, worker: int, number: int) -> None:
        task = self._graph.tasks[number]
        op = task.collective
        assert op is not None, "lockstep programs send no point-to-point messages"
        endpoints: Sequence[int]
        if self._symmetry is None:
            group = endpoints = self._planner.groups.group_of(op.axis, worker)
            index = self._planner.groups.index_of(op.axis, worker)
        else:
            index, group = self._symmetry.group(op.axis, worker)
            endpoints = self._symmetry.messages
        self._arrivals[number, index] += 1
        if self._arrivals[number, index] == len(group):
            task = task.select_worker(self._planner.groups, worker)
            skips = self._seconds[number, worker] == SKIPPED
            segments = SegmentPipeline((), 1) if skips or task.is_diagnostic else self._segments(task, index)
            on_end = partial(self._end_collective, number, group, self._carrier.now)
            send = partial(self._carrier.send_collective, endpoints, segments, on_end)
            delays = self._planner.task_delays(task)
            self._carrier.call_after(0.0 if delays is None or skips else float(delays[index]), send)

    def _on_task_end(self, worker: int, number: int, begun: float) -> None:
        self._begins[number, worker] = begun
        self._ends[number, worker] = self._carrier.now

    def _end_collective(self, number: int, group: tuple[int, ...], begun: float) -> None:
        for worker in group:
            self._end(worker, number, begun)

    def _segments(self, task: GraphTask, index: int) -> SegmentPipeline:
        """Return the object that paces the messages of a collective task in process group ``index``."""
        key = task.transfer
        if self._symmetry is None:
            return self._planner.build_pipeline(*key, index)
        plan = self._planner.select_plans(*key)[index]
        known, rounds = self._symmetry.reduced_rounds.get((key, index), (None, ()))
        if known is not plan:
            rounds = self._symmetry.reduce_rounds(key[0], index, build_task_rounds(task, self._planner, index)[1])
            self._symmetry.reduced_rounds[key, index] = plan, rounds
        return self._planner.build_pipeline(*key, index, rounds)


def build_task_rounds(task: GraphTask, planner: AlgorithmSelector, index: int) -> tuple[Plan, Rounds]:
    """Return the algorithm and the rounds of messages of a collective task for process group ``index``."""
    axis, op, size, root = task.transfer
    plan = planner.select_plans(axis, op, size, root)[index]
    return plan, build_timed_rounds(plan, op, size, len(planner.groups.by_axis[axis][index]), root)


def find_symmetry(
    graph: StepGraph, network: Network, planner: AlgorithmSelector, seconds: Floats, lag: Floats
) -> StepSymmetry | None:
    """Group a step's workers and messages that have identical timing, or return None if all are distinct.

    The arguments are those of :class:`FlowReplay`. Networks with the same routes share the result, because it depends
    only on which capacities and times are equal.
    """
    collectives = dict.fromkeys(task.transfer for task in graph.tasks if task.collective and not task.is_diagnostic)
    algorithms: dict[str, list[list[tuple[int, Route | None]]]] = {
        axis: [[] for _ in entries] for axis, entries in planner.groups.by_axis.items()
    }
    for key in collectives:
        tails = planner.stream_tails(*key)
        for number, groups in enumerate(planner.group_by_plan(*key).values()):
            for group in groups:
                algorithms[key[0]][group].append((number, tails[group]))
    group_colors = {axis: assign_colors(list(map(tuple, entries))) for axis, entries in algorithms.items()}
    workers = _color_workers(seconds, lag)
    colors = workers, assign_colors(network.capacities.tolist()), *group_colors.values()
    classes = planner.mesh, *group_colors, *(part.tobytes() for part in colors)
    known: dict[Hashable, StepSymmetry] = network.route_results.setdefault(StepSymmetry, {})
    search = classes, *((key, planner.describe_plans(*key)) for key in collectives)
    if (symmetry := known.get(search)) is None:
        # Collectives of other sizes may have the same patterns, which are slower to list and to compare.
        patterns = _merge_patterns(collectives, planner)
        symmetry = known.get((classes, *patterns)) or StepSymmetry(
            network, planner.groups, patterns, group_colors, workers
        )
        if len(known) >= _MAX_SYMMETRY_KEYS:
            known.clear()
        known[search] = known[(classes, *patterns)] = symmetry
    return symmetry.with_capacities(network) if symmetry.saves_work else None


def _merge_patterns(keys: Iterable[tuple[str, str, int, int]], planner: AlgorithmSelector) -> list[MessagePattern]:
    """Return the distinct patterns in the rounds of collectives, each given as (mesh axis, op, bytes, root)."""
    uniform: dict[tuple[str, RankPairs], bool] = {}
    senders: dict[tuple[str, RankPairs], set[int]] = {}
    for axis, op, size, root in keys:
        members = len(planner.groups.by_axis[axis][0])
        for plan, groups in planner.group_by_plan(axis, op, size, root).items():
            for pairs, is_even in list_patterns(build_timed_rounds(plan, op, size, members, root)):
                uniform[axis, pairs] = uniform.get((axis, pairs), True) and is_even
                senders.setdefault((axis, pairs), set()).update(groups)
    return [MessagePattern(*key, tuple(sorted(senders[key])), even) for key, even in uniform.items()]


def _color_workers(seconds: Floats, lag: Floats) -> Colors:
    if is_uniform(seconds):
        seconds = seconds[:0]
    columns = np.ascontiguousarray(np.vstack([lag, seconds]).T)
    return assign_colors([row.tobytes() for row in columns])
