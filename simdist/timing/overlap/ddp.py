"""DDP's overlap: gradients are reduced in buckets under the backward passes that follow."""

from __future__ import annotations

from collections import deque

from simdist.timing.graph.tasks import GraphBuilder, communicator
from simdist.timing.overlap.buckets import buckets, rounds
from simdist.timing.overlap.passes import HOOKS, PassOverlap, RecordedPass
from simdist.timing.overlap.policy import overlaps
from simdist.units import Bytes


@overlaps.register("ddp")
class DDP(PassOverlap):
    """PyTorch DDP's schedule: gradients join buckets in the order of backward, and a full bucket is reduced at once.

    A bucket closes when it has reached its size, wherever in a unit that is, and is reduced under what is left of the
    backward pass, one bucket after the other (Li et al. 2020, PyTorch Distributed, section 3.2.3). These are the
    buckets of the third step on: DDP fills them anew when it has seen in which order gradients come. What a bucket
    carries of a unit keeps the unit's row in the ledger. All that follows waits for all buckets.

    Attributes:
        bucket: size in bytes of gradients, before they are encoded, at which a bucket closes (``bucket_cap_mb``).
        first_bucket: size of the first one, small so that the link is busy early (``kDefaultFirstBucketBytes``).
    """

    policy: str = "ddp"
    bucket: Bytes = 25 * 2**20
    first_bucket: Bytes = 2**20

    def problem(self, shards: int, timeless: bool) -> str | None:
        if shards > 1:
            return (
                f"got 'ddp' with {shards} shards, whose units are gathered and reduced one by one; "
                "expected 'fsdp' (which also covers HSDP), or mesh.shards 1"
            )
        return self.needs_timeless(timeless)

    def add_passes(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        for some in rounds(builder.step, passes):
            before = self._add_round(builder, some, before)
        return before

    def _add_round(self, builder: GraphBuilder, passes: list[RecordedPass], before: tuple[int, ...]) -> tuple[int, ...]:
        ends, last = list(before), before
        waiting = deque(buckets(builder.step, passes, self.first_bucket, self.bucket))
        for number, one in enumerate(passes):
            for wave in one.gathers:
                last = builder.add([wave], last, communicator)
            if one.compute is None:
                continue
            # what runs forward once more comes first
            *again, own = builder.items(one.compute)
            last = builder.add_items(again, last, communicator) or last
            done = 0.0
            while waiting and waiting[0].ready.number == number:
                bucket = waiting.popleft()
                if bucket.ready.done > done:
                    last = builder.add_items([own.computed(done, bucket.ready.done)], last, communicator)
                    done = bucket.ready.done
                tail = last
                for items in bucket.waves:
                    tail = builder.add_items(items, tail, communicator, HOOKS)
                ends.extend(tail)
            if done < 1:
                last = builder.add_items([own.computed(done, 1.0)], last, communicator)
        assert not waiting, "gradients are complete when the passes are over"
        return tuple(dict.fromkeys((*ends, *last)))
