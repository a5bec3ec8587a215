"""A sum over a process group whose ranks are spread over several processes (*blocks*).

A large sum that every process needs takes two rounds, like a ring all-reduce: each process sums one slice of the
elements, and then sends that slice to the others. Every element still follows the pairwise tree over the whole group
(:mod:`simdist.engines.collective_ops`), so the result does not depend on the slices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from simdist.engines.collective_ops import Subtree, combine_subtree_sums, covering_subtrees
from simdist.engines.ipc.base import TensorSpec

#: Bytes per process that slicing must save to be worth a second round.
MIN_SAVED_BYTES = 2**15


class BlockGroup:
    """A process group, split into the ranks that this process hosts and those that each other process hosts."""

    def __init__(self, members: Sequence[int], local: range, blocks: Sequence[range], me: int) -> None:
        self.size = len(members)
        self.me = me
        self.local = ranks_in_block(members, local)
        #: Group ranks hosted by each other block that has any, in block order.
        self.others = {
            b: ranks for b, block in enumerate(blocks) if b != me and len(ranks := ranks_in_block(members, block))
        }

    def list_subtrees(self, ranks: range) -> list[Subtree]:
        """Return the largest subtrees of the group's sum that together cover ``ranks``."""
        return covering_subtrees(0, self.size, ranks.start, ranks.stop)


def ranks_in_block(members: Sequence[int], block: range) -> range:
    """Return the group ranks of those ``members`` (worker indices) that lie in the worker range ``block``.

    >>> ranks_in_block(range(1, 8, 4), range(4, 8))
    range(1, 2)
    """
    inside = [i for i, worker in enumerate(members) if worker in block]
    return range(inside[0], inside[-1] + 1) if inside else range(0)


class BlockSum:
    """One sum of a process group, of which this process has added up its own ranks.

    Args:
        partial: The sums of the subtrees that cover the local ranks, in order.
        dtype: The dtype of the result, which may differ from that of the partial sums.
        select: Returns the part of a partial sum that the given ranks need. By default, they need all of it.

    Attributes:
        outgoing: The tensors to send to each other process in the next round.
        incoming: The tensors to expect from each other process in the next round; empty once the sum is complete.
    """

    def __init__(
        self,
        group: BlockGroup,
        partial: Mapping[Subtree, Tensor],
        dtype: torch.dtype,
        select: Callable[[Tensor, range], Tensor] | None = None,
    ) -> None:
        self._group = group
        self._dtype = dtype
        sample = next(iter(partial.values()))
        self._shape = sample.shape
        self._subtrees = {block: group.list_subtrees(ranks) for block, ranks in group.others.items()}
        self._slices = {} if select else self._assign_slices(sample, len(partial))

        def take(x: Tensor, block: int, ranks: range) -> Tensor:
            if select:
                return select(x, ranks)
            return x.reshape(-1)[self._slices[block]] if self._slices else x

        # A slice of a contiguous tensor is a view, so the messages take no memory of their own.
        partial = {node: x.contiguous() for node, x in partial.items()} if self._slices else partial
        self._partial = {node: take(x, group.me, group.local) for node, x in partial.items()}
        self.outgoing = {b: [take(x, b, ranks) for x in partial.values()] for b, ranks in group.others.items()}
        own = next(iter(self._partial.values()))
        self.incoming = {block: [TensorSpec.of(own)] * len(nodes) for block, nodes in self._subtrees.items()}
        self._total: Tensor | None = None

    def _assign_slices(self, sample: Tensor, local_subtrees: int) -> dict[int, slice]:
        """Return the elements that each process sums, or nothing if all of them should sum every element."""
        count = len(self._subtrees) + 1
        subtrees = local_subtrees + sum(map(len, self._subtrees.values()))
        # All processes together send this many copies of the tensor.
        direct = subtrees * (count - 1)
        sliced = subtrees * (count - 1) / count + count - 1
        if direct == sliced or (direct - sliced) * sample.nbytes < count * MIN_SAVED_BYTES:
            return {}
        blocks = sorted([self._group.me, *self._subtrees])
        length = sample.numel()
        return {block: slice(length * i // count, length * (i + 1) // count) for i, block in enumerate(blocks)}

    def receive(self, arrived: Mapping[int, Iterator[Tensor]]) -> None:
        """Take this round's tensors from those that ``arrived`` from each process, and prepare the next round."""
        self.outgoing = {}
        self.incoming = {}
        if self._total is not None:
            parts = [self._total if block == self._group.me else next(arrived[block]) for block in self._slices]
            self._total = torch.cat(parts).reshape(self._shape)
            return
        self._partial |= {node: next(arrived[block]) for block, nodes in self._subtrees.items() for node in nodes}
        total = self.total()
        for block, part in self._slices.items():
            if block != self._group.me:
                self.outgoing[block] = [total]
                self.incoming[block] = [replace(TensorSpec.of(total), shape=(part.stop - part.start,))]

    def total(self) -> Tensor:
        """Return the sum, or its selected part, once no more tensors are incoming."""
        if self._total is None:
            self._total = combine_subtree_sums(0, self._group.size, self._partial).to(self._dtype)
            self._partial.clear()
        return self._total
