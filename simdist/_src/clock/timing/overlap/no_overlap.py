"""Overlap policy that runs a step sequentially, in program order."""

from __future__ import annotations

from dataclasses import replace

from simdist._src.clock.communication.descriptors import ReceiveOp, StepOps, StreamOp, WaveOps
from simdist._src.clock.timing.graph.tasks import GraphBuilder, StepGraph, parallel_stream
from simdist._src.clock.timing.overlap.policy import Overlap, overlaps
from simdist._src.clock.timing.overlap.streams import Streams


@overlaps.register("none")
class NoOverlap(Overlap):
    """Sequential execution: all communication is exposed, so times are easy to check by hand.

    Operations that the program issues together still run in parallel, but each such set waits for the previous one.
    """

    policy: str = "none"

    def problem(self, shards: int, timeless: bool) -> str | None:
        return None

    def graph(self, step: StepOps) -> StepGraph:
        if step and step[0] and isinstance(step[0][-1], StreamOp):
            return replace(Streams().graph(_serialize_streams(step)), step=step)
        builder = GraphBuilder(step)
        before: tuple[int, ...] = ()
        for wave in range(len(step)):
            before = builder.add([wave], before, parallel_stream) or before
        return builder.graph()


def _serialize_streams(step: StepOps) -> StepOps:
    """Return a launched script's step in which every wave also waits for the previous one.

    A posted receive blocks only where the script waits for it. Otherwise ranks that call ``irecv`` before ``isend``
    would deadlock.
    """
    waves: list[WaveOps] = []
    previous = None
    for number, (*ops, place) in enumerate(step):
        assert isinstance(place, StreamOp)
        after = place.after if previous is None else (*place.after, number - previous)
        waves.append((*ops, replace(place, after=after)))
        if not (place.lane == "own" and any(isinstance(op, ReceiveOp) for op in ops)):
            previous = number
    return tuple(waves)
