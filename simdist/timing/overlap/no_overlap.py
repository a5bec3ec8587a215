"""Overlap policy that runs a step sequentially, in program order."""

from __future__ import annotations

from simdist.communication.descriptors import StepOps
from simdist.timing.graph.tasks import GraphBuilder, StepGraph, parallel_stream
from simdist.timing.overlap.policy import Overlap, overlaps


@overlaps.register("none")
class NoOverlap(Overlap):
    """Sequential execution: all communication is exposed, so times are easy to check by hand.

    Operations that the program issues together still run in parallel, but each such set waits for the previous one.
    """

    policy: str = "none"

    def problem(self, shards: int, timeless: bool) -> str | None:
        return None

    def graph(self, step: StepOps) -> StepGraph:
        builder = GraphBuilder(step)
        before: tuple[int, ...] = ()
        for wave in range(len(step)):
            before = builder.add([wave], before, parallel_stream) or before
        return builder.graph()
