"""Overlap policy for launched scripts, which follows the streams and events that they used."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ComputeOp,
    ReceiveOp,
    SendOp,
    StepOps,
    StreamOp,
    WaveOps,
)
from simdist._src.clock.timing.graph.step_items import StepPosition
from simdist._src.clock.timing.graph.tasks import PENDING_DECODE, GraphTask, StepGraph, private_stream
from simdist._src.clock.timing.overlap.policy import Background, Overlap, overlaps


@overlaps.register("streams")
class Streams(Overlap):
    """The overlap that a script under `simdist launch` asked for, through async_op, futures, streams and events.

    Each process group runs its collectives in order, concurrently with computation and with other groups.

    Attributes:
        device_streams: whether work on different streams overlaps, as on a GPU. If false, all streams are one, as on a
            CPU: FSDP2 then overlaps nothing, but DDP and ``async_op=True`` still do.
    """

    suits_scenarios: ClassVar[bool] = False

    policy: str = "streams"
    device_streams: bool = True

    def problem(self, shards: int, timeless: bool) -> str | None:
        return None

    def graph(self, step: StepOps) -> StepGraph:
        tasks: list[GraphTask] = []
        ends: list[tuple[int, ...]] = []
        #: The last tasks of the single stream that stands for the device's.
        merged: tuple[int, ...] = ()

        def add(ops: WaveOps, places: tuple[StepPosition, ...], after: tuple[int, ...]) -> int:
            overlaps_passes = isinstance(ops[0], CollectiveOp)
            stream = private_stream("stream", len(tasks))
            tasks.append(GraphTask(ops, places, stream, after, overlaps_passes=overlaps_passes))
            return len(tasks) - 1

        for number, (*ops, place) in enumerate(step):
            if not isinstance(place, StreamOp):
                raise InputError(
                    f"overlap.policy: got {self.policy!r} for a run that recorded no streams; expected 'none', 'ddp' "
                    "or 'fsdp', or a run from `simdist launch`"
                )
            after = {task for distance in place.after for task in ends[number - distance]}
            merges = not self.device_streams and place.lane in ("main", "device")
            if not self.device_streams and place.lane != "callback":
                after.update(merged)
            last = tuple(sorted(after))
            if encodes := tuple(op.encode for op in ops if isinstance(op, SendOp) and op.encode is not None):
                last = (add(encodes, (), last),)
            last = tuple(add((op,), ((number, item),), last) for item, op in enumerate(ops or [place]))
            if any(isinstance(op, ReceiveOp) for op in ops):
                last = (add((PENDING_DECODE,), (), last),)
            ends.append(last)
            merged = last if merges else merged
        return StepGraph(step, tuple(tasks))

    def find_background(self, graph: StepGraph) -> Background:
        background = Background({}, {})
        for number, task in enumerate(graph.tasks):
            if task.places and not isinstance(task.ops[0], ComputeOp):
                place = graph.step[task.places[0][0]][-1]
                assert isinstance(place, StreamOp)
                if place.action == "issue":
                    background.transfers[number] = frozenset([place.tag])
                elif place.action == "wait":
                    background.waits[number] = place.tag
        return background._replace(by_axis=True)
