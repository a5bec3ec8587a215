"""Partitioning of the simulated workers into contiguous ranges, one per Ray actor."""

from __future__ import annotations

import itertools


def split_into_blocks(workers: int, actors: int | None, workers_per_actor: int | None, default: int) -> list[range]:
    """Partition ``range(workers)`` into one contiguous range (block) per Ray actor.

    With ``workers_per_actor``, the last block may be smaller. Otherwise there are ``actors`` (or ``default``) blocks,
    whose sizes differ by at most one.

    >>> split_into_blocks(8, None, 3, 2)
    [range(0, 3), range(3, 6), range(6, 8)]
    >>> split_into_blocks(8, 3, None, 2)
    [range(0, 3), range(3, 6), range(6, 8)]
    """
    if workers_per_actor is not None:
        return [range(a, min(a + workers_per_actor, workers)) for a in range(0, workers, workers_per_actor)]
    count = min(actors or default, workers)
    edges = [-(-workers * i // count) for i in range(count + 1)]
    return [range(a, b) for a, b in itertools.pairwise(edges)]


def count_stackable_blocks(workers: int, shards: int, most: int) -> int:
    """Return the largest number of blocks, up to ``most``, that each hold whole replicas or part of one.

    Only such blocks can be stacked. The blocks are those of :func:`split_into_blocks`.

    >>> [count_stackable_blocks(8, 4, cores) for cores in (2, 3, 4, 12)]
    [2, 2, 4, 8]
    """

    def is_stackable(block: range) -> bool:
        return block[0] // shards == block[-1] // shards or block.start % shards == block.stop % shards == 0

    counts = range(min(most, workers), 0, -1)
    return next(count for count in counts if all(map(is_stackable, split_into_blocks(workers, count, None, count))))
