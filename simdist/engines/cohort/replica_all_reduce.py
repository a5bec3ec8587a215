"""The all-reduce over replicas for processes that each hold whole replicas as stacked tensors.

All process groups of the replica axis then have the same ranks in each process, so one tensor operation and one
exchanged tensor serve them all. The sum follows the same pairwise tree as :mod:`simdist.engines.block_collectives`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from simdist.engines.collective_ops import combine_subtree_sums, covering_subtrees, stacked_sum
from simdist.engines.ipc.base import TensorSpec
from simdist.engines.payload_encoding import GroupRanks, RequestCodec
from simdist.program import MeshShape
from simdist.program.requests import Reduce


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

    Attributes:
        outgoing: The partial sums to send to each other process.
        incoming: The partial sums to expect from each other process.
        ops: The descriptors of the collective.
    """

    def __init__(
        self, request: Reduce, x: Tensor, coder: RequestCodec, replicas: Sequence[range], me: int, shards: int
    ) -> None:
        self._request = request
        self._coder = coder
        self._dtype = x.dtype
        self._distinct_shards = x.shape[1]
        local = replicas[me]
        size = request.axis.size
        values, sent = coder.contribution(x, GroupRanks(local, 2, 0))
        # Another process may store one value where this one stores several, so messages always have the full shape.
        values = values.expand(len(local), shards, *values.shape[2:])
        self._subtrees = {
            block: covering_subtrees(0, size, ranks.start, ranks.stop) for block, ranks in enumerate(replicas)
        }
        self._sums = {
            (low, high): stacked_sum(values[low - local.start : high - local.start], 0)
            for low, high in self._subtrees.pop(me)
        }
        own = list(self._sums.values())
        self.outgoing = dict.fromkeys(self._subtrees, own)
        self.incoming = {block: [TensorSpec.of(own[0])] * len(nodes) for block, nodes in self._subtrees.items()}
        self.ops = coder.ops(sent)

    def finish(self, arrived: dict[int, Iterator[Tensor]]) -> Tensor:
        """Return the result, ``[1, shards or 1, ...]``, given the tensors that ``arrived`` from each other process."""
        size = self._request.axis.size
        sums = self._sums | {node: next(arrived[block]) for block, nodes in self._subtrees.items() for node in nodes}
        total = combine_subtree_sums(0, size, sums)[:, : self._distinct_shards].to(self._dtype)
        return self._coder.finalize_sum(total / size if self._request.mean else total, lead=2)
