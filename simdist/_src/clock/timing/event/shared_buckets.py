"""``overlap.buckets: auto`` for workers that issue different operations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from functools import cache, partial

from simdist._src.clock.communication.algorithms.base import Collectives
from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ReceiveOp,
    SendOp,
    SleepOp,
    StepOps,
    split_wave_stages,
)
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.overlap import Overlap
from simdist._src.clock.timing.overlap.bucket_choice import chooses_buckets, list_bucket_counts
from simdist._src.clock.timing.overlap.bucket_stages import crosses_replicas
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator


class SharedBuckets:
    """The numbers of buckets in one event-driven run.

    The ranks of a process group must divide their collectives alike, even if their batches or stages differ. So the
    first worker to send some kinds of messages between replicas decides for all, as if they ran its step in lockstep.
    """

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, ...],
        collectives: Collectives,
        compute: ComputeModel,
        overlap: Overlap,
        graphs: GraphCache | None,
    ) -> None:
        self._overlap = overlap
        shared = None if graphs is None else SharedResults(graphs)
        self._get_simulator = cache(partial(StepSimulator, network, mesh, collectives, compute, overlap, shared=shared))
        self._by_kinds: dict[Hashable, int | None] = {}

    def choose(self, waves: StepOps) -> int | None:
        """Return the number for the waves that a worker submits; None if it is given or has no effect."""
        if not chooses_buckets(self._overlap):
            return None
        stages = (stage for wave in waves for stage in split_wave_stages(wave))
        # Lockstep has no messages between single workers. A pause separates the passes as they do.
        step = tuple(tuple(SleepOp(0.0) if isinstance(op, SendOp | ReceiveOp) else op for op in ops) for ops in stages)
        if not list_bucket_counts(self._overlap, step):
            return None
        kinds = _describe_messages(step)
        if kinds not in self._by_kinds:
            self._by_kinds[kinds] = self._get_simulator().choose_buckets(step)
        return self._by_kinds[kinds]


def _describe_messages(step: StepOps) -> Hashable:
    """Return the kinds of a step's messages between replicas, and the most rounds in which one parameter is sent.

    Stages hold other tensors, and shards other amounts of them, so neither names nor sizes count.
    """
    kinds = set()
    rounds = Counter[int]()
    for wave in step:
        parameters: set[int] = set()
        for op in wave:
            if isinstance(op, CollectiveOp) and crosses_replicas(op) and op.scope is not None:
                kinds.add((op.op, op.purpose, op.codec))
                parameters.update(op.scope.parameters)
        rounds.update(parameters)
    return frozenset(kinds), max(rounds.values())
