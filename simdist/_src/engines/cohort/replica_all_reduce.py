"""The all-reduce over replicas for processes that each hold whole replicas as stacked tensors.

All process groups of the replica axis then have the same ranks in each process, so one tensor operation and one
exchanged tensor serve them all. The sum follows the same pairwise tree as :mod:`simdist._src.engines.block_sum`.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from simdist._src.engines.block_sum import BlockGroup, BlockSum
from simdist._src.engines.collective_ops import stacked_sum
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.requests import Reduce


def find_block_replicas(mesh: MeshShape, blocks: Sequence[range]) -> list[range] | None:
    """Return the replicas in each block of workers, or None if a block holds only part of a replica.

    >>> find_block_replicas(MeshShape(3, 2), [range(4), range(4, 6)])
    [range(0, 2), range(2, 3)]
    """
    if any(block.start % mesh.shards for block in blocks):
        return None
    return [range(block.start // mesh.shards, block.stop // mesh.shards) for block in blocks]


class ReplicaAllReduce:
    """One all-reduce over replicas. The constructor encodes and sums the local inputs, and :meth:`finish` the rest.

    Args:
        x: The local workers' inputs, ``[local replicas or 1, shards or 1, ...]``.
        replicas: The replicas of every process, from :func:`find_block_replicas`.
        me: Index of this process.
        machines: The machine of each process, if known.

    Attributes:
        sums: The one sum across the processes.
        ops: The descriptors of the collective.
    """

    def __init__(
        self,
        request: Reduce,
        x: Tensor,
        coder: RequestCodec,
        replicas: Sequence[range],
        me: int,
        shards: int,
        machines: Sequence[str] = (),
    ) -> None:
        self._request = request
        self._coder = coder
        self._distinct_shards = x.shape[1]
        local = replicas[me]
        values, sent = coder.contribution(x, GroupRanks(local, 2, 0))
        # Another process may store one value where this one stores several, so messages always have the full shape.
        values = values.expand(len(local), shards, *values.shape[2:])
        group = BlockGroup(range(request.axis.size), local, replicas, me, machines)
        partial = {
            (low, high): stacked_sum(values[low - local.start : high - local.start], 0)
            for low, high in group.list_subtrees(local)
        }
        self.sums = [BlockSum(group, partial, x.dtype)]
        self.ops = coder.ops(sent)

    def finish(self) -> Tensor:
        """Return the result, ``[1, shards or 1, ...]``, once the sum is complete."""
        total = self.sums[0].total()[:, : self._distinct_shards]
        return self._coder.finalize_sum(total / self._request.axis.size if self._request.mean else total, lead=2)
