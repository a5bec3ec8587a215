"""FSDP's overlap: gathers run under earlier passes, reductions under later ones."""

from __future__ import annotations

from simdist.communication.descriptors import CollectiveOp
from simdist.settings import NaturalInt
from simdist.timing.graph.tasks import GraphBuilder, communicator
from simdist.timing.overlap.passes import HOOKS, PassOverlap, RecordedPass
from simdist.timing.overlap.policy import overlaps


@overlaps.register("fsdp")
class FSDP(PassOverlap):
    """PyTorch FSDP2's schedule: gathers under the passes before, reduce-scatters under the backward passes after.

    The order in which work is issued with ``prefetch`` = 1 (FSDP2's default: implicit in forward, ``BACKWARD_PRE`` in
    backward): gather 1, gather 2, pass 1, gather 3, pass 2, reduce 2, gather 4, pass 3, ... Each axis of the mesh has a
    communicator whose collectives run in that order, one at a time; communicators of different axes (HSDP's all-reduce
    over replicas) run beside each other and share links. The optimizer waits for all reductions, and its own waves
    follow one after the other.

    What waits for what is as ``torch.distributed.fsdp._fully_shard`` (2.13) tells its CUDA streams: memory bounds how
    far gathers run ahead, and a backward pass waits for all reduce-scatters but the latest, whose buffer may live.

    Attributes:
        prefetch: how many units ahead parameters are gathered. In backward a gather may begin when the pass that uses
            the gather ``prefetch`` before it begins; in forward, where FSDP2 keeps one more buffer, one pass earlier.
            0: when the pass before has ended.
    """

    policy: str = "fsdp"
    prefetch: NaturalInt = 1

    @property
    def gathered_ahead(self) -> int:
        return self.prefetch

    def problem(self, shards: int, timeless: bool) -> str | None:
        return self.needs_timeless(timeless)

    def add_passes(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        computed: list[tuple[int, ...]] = []
        #: what the passes that gather wait for, by number: when that has ended they begin
        begins: dict[int, tuple[int, ...]] = {}
        gathering = [number for number, one in enumerate(passes) if one.gathers]
        gathered: list[tuple[int, ...]] = []
        scattered: list[tuple[int, ...]] = []
        ends: list[int] = list(before)

        def gather_up_to(number: int, ahead: int) -> None:
            """Issue the gathers of passes up to a number, and so many more."""
            wanted = sum(user <= number for user in gathering) + ahead
            for place in range(len(gathered), min(wanted, len(gathering))):
                user = gathering[place]
                earlier = place - self.prefetch - passes[user].forward
                if not self.prefetch:
                    last = computed[user - 1] if user else before
                else:
                    last = begins[gathering[earlier]] if earlier >= 0 else before
                for wave in passes[user].gathers:
                    last = builder.add([wave], last, communicator, HOOKS)
                gathered.append(last)

        for number, one in enumerate(passes):
            gather_up_to(number, 0)
            own = gathered[gathering.index(number)] if one.gathers else ()
            # the buffers of all reduce-scatters but the latest are waited for
            buffers = scattered[-2] if len(scattered) > 1 else ()
            waits = tuple(dict.fromkeys((*(computed[-1] if computed else before), *own, *buffers)))
            if one.compute is None:
                ends.extend(own)
                break
            begins[number] = waits
            gather_up_to(number, self.prefetch)
            last = builder.add([one.compute], waits, communicator)
            computed.append(last)
            for wave in one.reductions:
                axes = {op.axis for op in builder.step[wave] if isinstance(op, CollectiveOp)}
                if "replicas" in axes and scattered:
                    # what crosses replicas may be of all units so far; their scatters went in order
                    last = tuple(dict.fromkeys((*last, *scattered[-1])))
                last = builder.add([wave], last, communicator, HOOKS)
                if "shards" in axes:
                    scattered.append(last)
            ends.extend(last)
        return tuple(dict.fromkeys((*ends, *(computed[-1] if computed else ()))))
