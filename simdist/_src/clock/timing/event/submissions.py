"""Task graphs and progress of the operations that asynchronous workers have submitted to the simulated clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary

from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ReceiveOp,
    SendOp,
    StepOps,
    WaveOps,
    split_wave_stages,
)
from simdist._src.clock.timing.compute.kernel_contention import ContentionModel
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.types import Event, Op, OpPosition, OpResult, format_op, format_workers
from simdist._src.clock.timing.graph import step_items
from simdist._src.clock.timing.graph.background import detach_transfers
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.graph.sections import find_sections
from simdist._src.clock.timing.graph.task_durations import TimedGraph, time_tasks
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.clock.timing.overlap import Overlap
from simdist._src.clock.timing.overlap.bucket_choice import list_policies
from simdist._src.clock.timing.overlap.policy import Background


@dataclass(frozen=True)
class PreparedWaves:
    """The task graph of submitted operations, independent of the submitting worker and the time.

    Operations come in *waves* (sets issued together), and a position is (wave index, index within the wave).

    Attributes:
        origins: for each wave of the graph, the submitted wave that it came from and the offset of its operations in
            it. A wave with two-stage reductions becomes two waves.
        turns: for each collective, by position and task index, the number of earlier collectives on its mesh axis.
        asked: total number of collectives by mesh axis.
        parts: number of tasks that the collective at each position is split into.
        chains: the first and last index of each run of compute tasks during which no other task of the graph can run.
        background: the non-blocking collectives.
    """

    costs: TimedGraph
    origins: list[step_items.StepPosition]
    turns: dict[tuple[step_items.StepPosition, int], int]
    asked: Counter[str]
    parts: Counter[step_items.StepPosition]
    chains: dict[int, int]
    background: Background


@dataclass(slots=True)
class Submission:
    """Progress of the operations that one worker has submitted and is waiting for.

    They belong to training step ``step``. ``wave`` counts the sets of operations that the worker issued before them.

    Attributes:
        talks: running communication tasks, each with its unfinished collectives.
        carried: payload bytes and event of each finished part of a split collective.
    """

    worker: int
    step: int
    wave: int
    waves: StepOps
    prepared: PreparedWaves
    slowness: float
    answers: dict[OpPosition, OpResult]
    talks: dict[int, list[PendingCollective]] = field(default_factory=dict)
    carried: dict[step_items.StepPosition, list[tuple[int, Event]]] = field(default_factory=dict)

    def place(self, at: step_items.StepPosition) -> OpPosition:
        """Convert an operation's position within this submission to its position in all that the worker issued."""
        wave, first = self.prepared.origins[at[0]]
        return OpPosition(self.worker, self.wave + wave, first + at[1])

    def message_op(self, number: int) -> Op:
        """Return the send or receive of task ``number`` as it was submitted, with its peer and tag."""
        wave, item = self.prepared.costs.graph.tasks[number].places[0]
        return self.waves[self.prepared.origins[wave][0]][item]

    def answer(self, place: OpPosition, answer: OpResult) -> None:
        if place in self.answers:
            self.answers[place] = answer


@dataclass(slots=True, eq=False)
class PendingCollective:
    """A process group's unfinished collective.

    ``present`` maps each worker that has issued it to its task index and its position in that worker's submission.
    """

    op: CollectiveOp
    group: tuple[int, ...]
    turn: int
    present: dict[int, tuple[int, step_items.StepPosition]] = field(default_factory=dict)


class WavePatterns:
    """Numbers waves so that those that differ only in the peers and tags of their messages get the same number.

    Such waves have the same task graph, so workers that exchange messages with different peers can share one.

    Attributes:
        waves: for each number, a wave with placeholders for its peers and tags.
    """

    #: The cache holds every wave that it has seen, so it is cleared at this size.
    MAX_CACHED = 2**17

    def __init__(self) -> None:
        self.waves: list[WaveOps] = []
        self._numbers: dict[WaveOps, int] = {}
        # Keyed by identity, because logged waves are shared objects and hashing one is slow.
        self._cache: dict[int, tuple[WaveOps, int]] = {}

    def number(self, wave: WaveOps) -> int:
        """Return the index of the wave's pattern in :attr:`waves`."""
        if (cached := self._cache.get(id(wave))) is None:
            pattern = tuple(map(_without_peer, wave))
            number = self._numbers.setdefault(pattern, len(self.waves))
            if number == len(self.waves):
                self.waves.append(pattern)
            if len(self._cache) == self.MAX_CACHED:
                self._cache.clear()
            cached = self._cache[id(wave)] = wave, number
        return cached[1]


def _without_peer(op: Op) -> Op:
    if isinstance(op, SendOp):
        return replace(op, to=0, tag="")
    return ReceiveOp(None, None) if isinstance(op, ReceiveOp) else op


def build_pattern_graphs(waves: StepOps, overlap: Overlap, known: GraphCache) -> list[StepGraph]:
    """Return each task graph that submitted waves may get, with placeholders for their peers."""
    step = tuple(stage for wave in waves for stage in split_wave_stages(tuple(map(_without_peer, wave))))
    return [known.build(step, policy) for policy in list_policies(overlap, step)]


def prepare_waves(
    waves: StepOps,
    overlap: Overlap,
    compute: ComputeModel,
    contention: ContentionModel,
    graphs: GraphCache | None = None,
) -> PreparedWaves:
    """Build the timed task graph of ``waves`` (sets of operations issued together) and number its collectives.

    Args:
        graphs: the task graphs of simulations on other networks.
    """
    step: list[WaveOps] = []
    origins: list[step_items.StepPosition] = []
    for number, wave in enumerate(waves):
        step += (phases := split_wave_stages(wave))
        origins += [(number, phase * len(wave)) for phase in range(len(phases))]
    graph = overlap.graph(tuple(step)) if graphs is None else graphs.build(tuple(step), overlap)
    costs = time_tasks(graph.step, graph, compute, contention)
    if costs.graph not in _structures:
        _structures[costs.graph] = _analyze_graph(costs, overlap)
    return PreparedWaves(costs, origins, *_structures[costs.graph])


#: The results of :func:`_analyze_graph`, which networks that differ only in their rates share.
_structures: WeakKeyDictionary[StepGraph, tuple[Any, ...]] = WeakKeyDictionary()


def _analyze_graph(costs: TimedGraph, overlap: Overlap) -> tuple[Any, ...]:
    """Return the fields of :class:`PreparedWaves` from ``turns`` on."""
    tasks, turns, asked = enumerate(costs.graph.tasks), {}, Counter[str]()
    # Number the collectives in program order, regardless of overlap.
    for at, number, axis in sorted((at, n, t.collective.axis) for n, t in tasks if t.collective for at in t.places):
        turns[at, number] = asked[axis]
        asked[axis] += 1
    if (background := overlap.find_background(costs.graph)) is None:
        handles = detach_transfers(costs.graph)
        background = Background(handles.transfers, handles.waits)
    return turns, asked, Counter(at for at, _ in turns), _find_chains(costs), background


def _find_chains(costs: TimedGraph) -> dict[int, int]:
    def computes_alone(part: slice) -> bool:
        return part.stop - part.start == 1 and bool(costs.computes[part.start])

    runs = (list(parts) for alone, parts in groupby(find_sections(costs.graph), computes_alone) if alone)
    return {run[0].start: run[-1].start for run in runs if len(run) > 1}


def describe_blocked(submissions: Mapping[int, Submission]) -> Iterator[str]:
    """Yield a description of each blocked operation, for the deadlock message."""
    for worker, waiting in sorted(submissions.items()):
        for number, collectives in waiting.talks.items():
            op = None if collectives else waiting.message_op(number)
            if isinstance(op, SendOp):
                yield f"worker {worker} waits for worker {op.to} to receive its message tagged {op.tag!r}"
            elif isinstance(op, ReceiveOp):
                source = "any worker" if op.source is None else f"worker {op.source}"
                tagged = "" if op.tag is None else f" tagged {op.tag!r}"
                yield f"worker {worker} waits for a message from {source}{tagged}"
            for collective in collectives:
                absent = [member for member in collective.group if member not in collective.present]
                yield f"worker {worker} waits in {format_op(collective.op)} for {format_workers(absent)}"
