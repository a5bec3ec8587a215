"""Non-blocking collectives in a step's task graph, and their continuation in later steps.

They run in order on one background stream, and only a ``wait`` depends on them. A collective that outlasts its step is
simulated again together with the next step, so that the two compete for links. It is then started at the time that
gives it, on an idle network, the end time predicted so far; it thus keeps the delays that it has already suffered.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import numpy as np

from simdist._src.clock.communication.descriptors import HandleOp, SleepOp, StepOps
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.graph.closed_form import TaskTimes
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph, private_stream

BACKGROUND_STREAM = "non-blocking"
WAIT_STREAM = "waits for transfers"
_MAX_JOINED = 16

#: Simulates a graph, given its task durations, each worker's start time and the absolute time of its origin.
GraphRunner: TypeAlias = Callable[[StepGraph, Floats, Floats, float], TaskTimes]


class InFlight(NamedTuple):
    """A non-blocking collective that has not ended on all workers when the next step starts.

    Attributes:
        tags: the IDs of the async handles that wait for it; several if their transfers were started together.
        start: its start on each worker plus its contention delay so far, in seconds into the next step; may be < 0.
    """

    task: GraphTask
    tags: frozenset[int]
    start: tuple[float, ...]


@dataclass(frozen=True, eq=False)
class DetachedGraph:
    """A task graph whose non-blocking collectives are off the critical path.

    Attributes:
        transfers: the IDs of the async handles of each non-blocking collective, by task index.
        waits: the ID of the handle that each waiting task waits for, by task index.
        joined: cache of this graph extended by the unfinished collectives of earlier steps (:func:`_join_transfers`).
    """

    graph: StepGraph
    transfers: dict[int, frozenset[int]]
    waits: dict[int, int]
    joined: dict[object, tuple[StepGraph, dict[int, frozenset[int]]]] = field(default_factory=dict)


def has_handles(step: StepOps) -> bool:
    """Return whether a step starts or waits for a non-blocking transfer."""
    return any(isinstance(op, HandleOp) for wave in step for op in wave)


def detach_transfers(graph: StepGraph) -> DetachedGraph:
    """Return ``graph`` with its non-blocking collectives moved to a background stream; task indices do not change."""
    if not has_handles(graph.step):
        return DetachedGraph(graph, {}, {})
    if graph not in _detached:
        _detached[graph] = _detach(graph)
    return _detached[graph]


#: Networks that differ only in their rates share their graphs.
_detached: WeakKeyDictionary[StepGraph, DetachedGraph] = WeakKeyDictionary()


def _detach(graph: StepGraph) -> DetachedGraph:
    open_tags: list[int] = []
    tags_by_wave: dict[int, frozenset[int]] = {}
    for number, wave in enumerate(graph.step):
        if open_tags:
            tags_by_wave[number] = frozenset(open_tags)
        for op in wave:
            if isinstance(op, HandleOp) and op.action == "begin":
                open_tags.append(op.tag)
            elif isinstance(op, HandleOp) and op.action == "detach" and op.tag in open_tags:
                open_tags.remove(op.tag)
    tasks: list[GraphTask] = []
    transfers: dict[int, frozenset[int]] = {}
    waits: dict[int, int] = {}
    for number, (task, earlier) in enumerate(zip(graph.tasks, graph.dependencies, strict=True)):
        # A task that followed a non-blocking collective now follows whatever that collective followed.
        after = sorted({n for direct in earlier for n in (tasks[direct].after if direct in transfers else (direct,))})
        stream, op = task.stream, task.ops[0]
        if task.collective is not None and not task.is_diagnostic and task.places[0][0] in tags_by_wave:
            transfers[number], stream = tags_by_wave[task.places[0][0]], BACKGROUND_STREAM
        elif isinstance(op, HandleOp) and op.action == "wait":
            waits[number], stream = op.tag, WAIT_STREAM
        tasks.append(task.reschedule(after, stream))
    return DetachedGraph(StepGraph(graph.step, tuple(tasks)), transfers, waits)


class BackgroundTimes(NamedTuple):
    """The simulated times of a step with non-blocking collectives.

    Attributes:
        times: the times of the step's own tasks. ``finish`` ignores the non-blocking collectives.
        earlier_begin, earlier_end: the times of the collectives from earlier steps; shape [collectives, workers].
        in_flight: the collectives that outlast the step.
    """

    times: TaskTimes
    earlier_begin: Floats
    earlier_end: Floats
    in_flight: tuple[InFlight, ...]


def simulate_with_background(
    detached: DetachedGraph, seconds: Floats, lag: Floats, clock: float, earlier: tuple[InFlight, ...], run: GraphRunner
) -> BackgroundTimes:
    """Simulate a step together with the non-blocking collectives that ``earlier`` steps left in flight.

    Args:
        seconds: duration of each compute or sleep task; shape [tasks, workers].
        lag: time at which each worker starts the step; shape [workers].
        clock: absolute simulated seconds at the start of the step.
        run: returns the task times of a graph, given (graph, seconds, lag, clock).
    """
    # Simulators start at zero, so move the origin back and let sleeps release each task at its time.
    shift = -min([0.0, *(min(transfer.start) for transfer in earlier)])
    durations = [lag + shift]
    for transfer in earlier:
        durations += [np.array(transfer.start) + shift, np.zeros_like(lag)]
    graph, tags = _join_transfers(detached, earlier)
    tasks, first = graph.tasks, len(durations)
    carried = [number for number in tags if number < first]
    shifted = run(graph, np.vstack([*durations, seconds]), np.zeros_like(lag), clock - shift)
    begin, end = shifted.begin - shift, shifted.end - shift
    for number in detached.waits:  # a wait lasts from the end of the work before it
        before = [first + n for n in detached.graph.tasks[number].after]
        begin[first + number] = np.minimum(np.vstack([lag, end[before]]).max(axis=0), end[first + number])
    finish = np.vstack([lag, end[[n for n in range(first, len(tasks)) if n not in tags]]]).max(axis=0)
    in_flight, advance = [], finish.min()
    for number, owners in tags.items():
        if end[number].max() > advance:
            task = replace(tasks[number], after=(), places=())
            alone = run(StepGraph((), (task,)), np.zeros((1, len(lag))), shifted.begin[number], clock - shift)
            delay = np.maximum(shifted.end[number] - alone.end[0], 0.0)
            in_flight.append(InFlight(task, owners, tuple((begin[number] + delay - advance).tolist())))
    own = TaskTimes(begin[first:], end[first:], finish, shifted.work)
    return BackgroundTimes(own, begin[carried], end[carried], tuple(in_flight))


def _join_transfers(
    detached: DetachedGraph, earlier: tuple[InFlight, ...]
) -> tuple[StepGraph, dict[int, frozenset[int]]]:
    """Prepend the unfinished collectives of ``earlier`` steps to a graph, each after a sleep that sets its start time.

    Returns the new graph, and the IDs of the async handles of each non-blocking collective, by task index.
    """
    key = tuple((transfer.task, transfer.tags) for transfer in earlier)
    if key not in detached.joined:
        tasks, tags = [_make_gate(0)], dict[int, frozenset[int]]()
        for transfer in earlier:
            tasks += [_make_gate(len(tasks)), replace(transfer.task, after=(len(tasks),))]
            tags[len(tasks) - 1] = transfer.tags
        first = len(tasks)
        for number, task in enumerate(detached.graph.tasks):
            awaited = [n for n, owners in tags.items() if detached.waits.get(number) in owners]
            tasks.append(task.reschedule([0, *[first + n for n in task.after], *awaited]))
            if number in detached.transfers:
                tags[first + number] = detached.transfers[number]
        if len(detached.joined) >= _MAX_JOINED:
            del detached.joined[next(iter(detached.joined))]
        detached.joined[key] = StepGraph(detached.graph.step, tuple(tasks)), tags
    return detached.joined[key]


def _make_gate(number: int) -> GraphTask:
    return GraphTask((SleepOp(0.0),), (), private_stream("gate", number), ())
