"""How a method uses the slow links, read from the task graphs of its recorded steps rather than from its settings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple, TypeGuard

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SendOp, StepOps
from simdist._src.clock.network.link_settings import LinkSettings
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.graph.step_items import StepPosition
from simdist._src.clock.timing.graph.tasks import GraphTask, StepGraph
from simdist._src.clock.timing.overlap import Overlap
from simdist._src.clock.timing.overlap.bucket_choice import list_policies
from simdist._src.clock.timing.overlap.bucket_stages import crosses_replicas
from simdist._src.reports.compare.conditions import (
    CONNECTION_TOLERANCE,
    CONNECTIONS,
    OVERLAP,
    Amount,
    Condition,
)
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC

#: The purposes of the messages that can leave during the backward pass. An outer step needs the finished update.
_STEP_PURPOSES = ("grad_reduce", "optimizer")
#: A purpose with a smaller share of the bytes, such as a scalar norm, does not count for the overlap.
_MIN_SHARE = 0.01
#: Data-dependent codecs make every step distinct, and a few of them suffice.
_MAX_STEPS = 4


class LinkUse(NamedTuple):
    """The transfers of one worker to other replicas or stages. A field is None if it is unknown or does not apply.

    Attributes:
        overlaps: whether its gradients and its optimizer's messages both start to leave during the backward pass.
        connections: its bytes, divided by those of its longest chain of transfers that wait for each other. If a TCP
            window limits each transfer, the worker has the throughput of so many connections.
        parallel: the connections per transfer, which ``connections`` includes.
    """

    overlaps: bool | None = None
    connections: float | None = None
    parallel: float = 1.0

    def list_facts(self) -> dict[Condition, dict[str, Any]]:
        """Return the known fields as the facts of a :class:`simdist._src.reports.compare.conditions.Rival`."""
        facts: dict[Condition, dict[str, Any]] = {}
        if self.overlaps is not None:
            facts[OVERLAP] = {"overlap": f"sent {'during' if self.overlaps else 'after'} the backward pass"}
        if self.connections is not None:
            facts[CONNECTIONS] = {"connections per worker": Amount(self.connections)}
        return facts

    def match_connections(self, target: float) -> float | None:
        """Return the ``network.parallel_connections`` that gives ``target`` connections; None if it has so many."""
        if self.connections is None or abs(target / self.connections - 1) < CONNECTION_TOLERANCE / 2:
            return None
        return float(f"{self.parallel * target / self.connections:.3g}")


def count_most_connections(uses: Iterable[LinkUse]) -> float:
    """Return the connections that every method of a plan or report gets.

    This reads no link, so that one decision holds at every bandwidth and latency.
    """
    return max((use.connections or 0.0 for use in uses), default=0.0)


def measure_link_use(
    steps: Sequence[StepOps], overlap: Overlap, network: LinkSettings, graphs: GraphCache | None = None
) -> LinkUse:
    """Return the link use in the second half of a worker's steps, which excludes a method's start-up.

    Under ``overlap.buckets: auto``, it is the most overlap and connections that any number of buckets gives.

    Args:
        graphs: task graphs that have already been built.
    """
    graphs = graphs or GraphCache()
    distinct = {id(step): step for step in steps[len(steps) // 2 :]}.values()
    sending = (step for step in distinct if any(_count_bytes(op) for wave in step for op in wave))
    choices = [
        [graphs.build(step, policy) for policy in list_policies(overlap, step)] for step in islice(sending, _MAX_STEPS)
    ]
    if not choices:
        return LinkUse()
    total = sum(_count_task_bytes(task) for graph, *_ in choices for task in graph.tasks)
    chained = sum(min(max(_accumulate(graph, _count_task_bytes, sum)) for graph in options) for options in choices)
    parallel = network.parallel_connections or 1.0
    return LinkUse(_overlaps_backward(choices[-1][-1]), parallel * total / chained, parallel)


def _count_bytes(op: object) -> int:
    if isinstance(op, SendOp):
        return op.payload_bytes
    return op.payload_bytes if isinstance(op, CollectiveOp) and op.purpose != DIAGNOSTIC and crosses_replicas(op) else 0


def _count_task_bytes(task: GraphTask) -> int:
    return sum(map(_count_bytes, task.ops))


def _accumulate(
    graph: StepGraph, weigh: Callable[[GraphTask], int], combine: Callable[[tuple[int, int]], int]
) -> list[int]:
    """Return for each task its weight, combined with the largest result among its dependencies."""
    results: list[int] = []
    for task, dependencies in zip(graph.tasks, graph.dependencies, strict=True):
        results.append(combine((weigh(task), max(map(results.__getitem__, dependencies), default=0))))
    return results


def _overlaps_backward(graph: StepGraph) -> bool | None:
    """Return whether each purpose has a message that leaves early; None if no message could."""
    #: By FSDP unit, the wave of its last backward pass.
    passes = {op.tensor: number for number, wave in enumerate(graph.step) for op in wave if _is_backward(op)}
    final = max(passes.values(), default=0)
    waited = _accumulate(graph, lambda task: task.places[0][0] if task.places and _is_backward(task.ops[0]) else 0, max)
    #: By message, the backward pass after which its first part leaves.
    starts: dict[StepPosition, int] = {}
    for task, wave in zip(graph.tasks, waited, strict=True):
        for place in task.places if _count_task_bytes(task) else ():
            starts[place] = min(starts.get(place, final), wave if task.overlaps_passes else final)
    sizes = Counter[str]()
    early = set()
    for (wave, index), start in starts.items():
        op = graph.step[wave][index]
        if not isinstance(op, CollectiveOp) or op.purpose not in _STEP_PURPOSES:
            continue
        units = op.scope.units if op.scope else [op.tensor] if op.tensor in passes else passes
        ready = {passes.get(unit, final) for unit in units}
        if min(ready, default=final) < final:  # the last unit's gradients cannot leave early
            sizes[op.purpose] += op.payload_bytes
        # A message that waits for all of several units has almost none of the pass left.
        if start < (max(ready) if len(ready) > 1 else final):
            early.add(op.purpose)
    purposes = {purpose for purpose, size in sizes.items() if size > _MIN_SHARE * sizes.total()}
    return purposes <= early if purposes else None


def _is_backward(op: object) -> TypeGuard[ComputeOp]:
    return isinstance(op, ComputeOp) and op.purpose == "backward"
