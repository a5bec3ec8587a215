"""DDP overlap policy: gradient buckets are reduced during the rest of the backward pass."""

from __future__ import annotations

from collections import deque

from simdist._src.base.settings.units import Bytes
from simdist._src.clock.timing.graph.tasks import GraphBuilder, communicator_stream
from simdist._src.clock.timing.overlap.buckets import build_buckets, split_reduction_rounds
from simdist._src.clock.timing.overlap.passes import COMPRESSION_STREAM, PassOverlap, RecordedPass
from simdist._src.clock.timing.overlap.policy import overlaps


@overlaps.register("ddp")
class DDP(PassOverlap):
    """PyTorch DDP's schedule: gradients fill buckets during backward, and each full bucket is reduced at once.

    A bucket closes when it reaches its size, even in the middle of an FSDP unit (a block of layers). Buckets are
    reduced one after another, overlapping with the rest of the backward pass (Li et al. 2020, PyTorch Distributed,
    section 3.2.3). The buckets are those that DDP uses from the third step on, after rebuilding them in the observed
    gradient order. Bytes stay attributed to their unit in the communication log. All later work waits for all buckets.

    Attributes:
        bucket: bucket size in bytes of gradients before encoding (``bucket_cap_mb``).
        first_bucket: size of the first bucket, kept small so that communication starts early
            (``kDefaultFirstBucketBytes``).
    """

    policy: str = "ddp"
    bucket: Bytes = 25 * 2**20
    first_bucket: Bytes = 2**20

    def problem(self, shards: int, timeless: bool) -> str | None:
        if shards > 1:
            return (
                f"got 'ddp' with {shards} shards, but sharded units are gathered and reduced individually; expected "
                "'fsdp' (which also covers HSDP), or mesh.shards 1"
            )
        return self.needs_timeless(timeless)

    def add_passes(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        for round_passes in split_reduction_rounds(builder.step, passes):
            before = self._add_round(builder, round_passes, before)
        return before

    def _add_round(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        ends, last = list(before), before
        waiting = deque(build_buckets(builder.step, passes, self.first_bucket, self.bucket))
        for number, current in enumerate(passes):
            for wave in current.gathers:
                last = builder.add([wave], last, communicator_stream)
            if current.compute is None:
                continue
            # Recomputed forward operations run first.
            *recomputed, main = builder.items(current.compute)
            last = builder.add_items(recomputed, last, communicator_stream) or last
            done = 0.0
            while waiting and waiting[0].ready.number == number:
                bucket = waiting.popleft()
                if bucket.ready.done > done:
                    last = builder.add_items([main.slice_compute(done, bucket.ready.done)], last, communicator_stream)
                    done = bucket.ready.done
                tail = last
                for items in bucket.waves:
                    tail = builder.add_items(items, tail, communicator_stream, COMPRESSION_STREAM)
                ends.extend(tail)
            if done < 1:
                last = builder.add_items([main.slice_compute(done, 1.0)], last, communicator_stream)
            for wave in current.blocking:
                last = builder.add([wave], last, communicator_stream)
        assert not waiting, "all gradients must be ready by the end of the passes"
        return tuple(dict.fromkeys((*ends, *last)))
