"""FSDP overlap policy: a block's all-gather and gradient reduction run while other blocks compute."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable

from simdist._src.base.settings import NonNegativeInt
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.timing.graph.tasks import GraphBuilder, communicator_stream
from simdist._src.clock.timing.overlap.passes import COMPRESSION_STREAM, PassOverlap, RecordedPass
from simdist._src.clock.timing.overlap.policy import overlaps
from simdist._src.worker.program.mesh_shape import SECONDARY_SHARDS


@overlaps.register("fsdp")
class FSDP(PassOverlap):
    """PyTorch FSDP2's schedule: all-gathers are prefetched, and reduce-scatters overlap with backward.

    With ``prefetch`` = 1 (FSDP2's default: implicit in forward, ``BACKWARD_PRE`` in backward), the issue order is:
    gather 1, gather 2, pass 1, gather 3, pass 2, reduce 2, gather 4, pass 3, ..., where pass k is the k-th forward or
    backward computation of an FSDP unit. Each mesh axis has one communicator, whose collectives run sequentially in
    that order. Communicators of different axes (such as HSDP's all-reduce over replicas) run concurrently and share
    links. The optimizer waits for all reductions, and its own operations overlap only if they are issued together.

    The dependencies follow the CUDA stream synchronization of ``torch.distributed.fsdp._fully_shard`` (2.13): memory
    limits how far gathers run ahead, and a backward pass waits for all reduce-scatters except the latest, whose buffer
    may stay allocated. A gather from secondary shards waits for the forward pass that leaves them.

    Attributes:
        prefetch: number of units whose parameters are gathered ahead. In backward, a unit's gather may start when the
            pass ``prefetch`` units earlier starts; in forward, where FSDP2 keeps one more buffer, one pass sooner. With
            0, it starts when the previous pass has ended.
    """

    policy: str = "fsdp"
    prefetch: NonNegativeInt = 1

    @property
    def gathered_ahead(self) -> int:
        return self.prefetch

    def problem(self, shards: int, timeless: bool) -> str | None:
        return self.needs_timeless(timeless)

    def add_passes(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        return self.schedule_passes(builder, passes, before, lambda number, last: ())

    def schedule_passes(
        self,
        builder: GraphBuilder,
        passes: list[RecordedPass],
        before: tuple[int, ...],
        follow: Callable[[int, tuple[int, ...]], tuple[int, ...]],
    ) -> tuple[int, ...]:
        """Add FSDP's tasks for ``passes`` after the tasks ``before``; return the task indices that later work awaits.

        ``follow(pass index, indices of its last tasks)`` is called after each forward or backward pass and its gradient
        reductions. It may add further tasks, and returns the indices of the last ones that it added.
        """
        computed: list[tuple[int, ...]] = []
        #: The tasks that must end before each pass starts, by pass index.
        begins: dict[int, tuple[int, ...]] = {}
        gathering = [number for number, current in enumerate(passes) if current.gathers]
        gathered: list[tuple[int, ...]] = []
        scattered: list[tuple[int, ...]] = []
        ends: list[int] = list(before)
        sources = _find_secondary_sources(builder.step, passes)

        def gather_up_to(number: int, ahead: int) -> None:
            """Issue the parameter all-gathers for all passes up to index ``number``, and prefetch ``ahead`` more."""
            target = bisect_right(gathering, number) + ahead
            for place in range(len(gathered), min(target, len(gathering))):
                consumer = gathering[place]
                waves = passes[consumer].gathers
                if any(sources.get(wave, -1) >= len(computed) for wave in waves):
                    return
                earlier = place - self.prefetch - passes[consumer].forward
                if not self.prefetch:
                    last = computed[consumer - 1] if consumer else before
                else:
                    last = begins[gathering[earlier]] if earlier >= 0 else before
                if place and (waves[0] in sources) != (passes[gathering[place - 1]].gathers[-1] in sources):
                    last = (*last, *gathered[-1])  # The communicator changes, but all gathers share one stream.
                for wave in waves:
                    if wave in sources:
                        last = tuple(dict.fromkeys((*last, *computed[sources[wave]])))
                    last = builder.add([wave], last, communicator_stream, COMPRESSION_STREAM)
                gathered.append(last)

        for number, current in enumerate(passes):
            gather_up_to(number, 0)
            own_gather = gathered[bisect_left(gathering, number)] if current.gathers else ()
            # Wait for the buffers of all reduce-scatters except the latest.
            buffers = scattered[-2] if len(scattered) > 1 else ()
            waits = tuple(dict.fromkeys((*(computed[-1] if computed else before), *own_gather, *buffers)))
            if current.compute is None:
                ends.extend(own_gather)
                break
            begins[number] = waits
            gather_up_to(number, self.prefetch)
            last = builder.add([current.compute], waits, communicator_stream)
            for wave in current.blocking:
                last = builder.add([wave], last, communicator_stream)
            computed.append(last)
            for wave in current.reductions:
                axes = {op.axis for op in builder.step[wave] if isinstance(op, CollectiveOp)}
                if "replicas" in axes and scattered:
                    # A cross-replica reduction may cover all units so far. Their reduce-scatters ran in order, so
                    # waiting for the latest is enough.
                    last = tuple(dict.fromkeys((*last, *scattered[-1])))
                last = builder.add([wave], last, communicator_stream, COMPRESSION_STREAM)
                if axes & {"shards", "expert_shards"}:
                    scattered.append(last)
            ends.extend((*last, *follow(number, last)))
        return tuple(dict.fromkeys((*ends, *(computed[-1] if computed else ()))))


def _find_secondary_sources(step: StepOps, passes: list[RecordedPass]) -> dict[int, int]:
    """Map each wave that gathers secondary shards to the index of the forward pass that left them."""
    latest: dict[str, int] = {}
    sources = {}
    for number, current in enumerate(passes):
        for wave in current.gathers:
            op = step[wave][0]
            if isinstance(op, CollectiveOp) and op.axis == SECONDARY_SHARDS and op.tensor in latest:
                sources[wave] = latest[op.tensor]
        if current.forward and current.compute is not None:
            latest |= {op.tensor: number for op in step[current.compute] if isinstance(op, ComputeOp)}
    return sources
