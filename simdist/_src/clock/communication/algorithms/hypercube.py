"""Recursive halving and doubling on 2^k ranks, and the reduction of other group sizes to a power of two.

Follows Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH", section 4.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase


class Folding(NamedTuple):
    """A choice of 2^k *core* ranks that run a collective for a group whose size may not be a power of two.

    Each of the first few even ranks stays outside the core and delegates to the next odd rank.

    Attributes:
        core: the ranks that take part. Their count is the largest power of two that does not exceed the group size.
        first: for each core rank, the lowest rank that it represents: itself or its even partner.
        even: the ranks outside the core.
        odd: the core rank that represents each rank in ``even``.
    """

    core: IntArray
    first: IntArray
    even: IntArray
    odd: IntArray

    @classmethod
    def for_group_size(cls, members: int) -> Folding:
        """Choose the 2^k ranks that run a collective on behalf of ``members`` ranks, as MPICH does.

        See src/mpi/coll/allreduce/allreduce_intra_reduce_scatter_allgather.c.
        """
        size = 1 << (members.bit_length() - 1)
        even = np.arange(0, 2 * (members - size), 2)
        alone = np.arange(2 * len(even), members)
        odd = even + 1
        return cls(np.concatenate([odd, alone]), np.concatenate([even, alone]), even, odd)

    def fold(self, payload_bytes: int) -> tuple[Phase, ...]:
        """Return the round, if needed, in which ranks that sit out the collective add their payload to a partner's."""
        return tuple(phase.mirrored() for phase in self.unfold(payload_bytes))

    def unfold(self, payload_bytes: int) -> tuple[Phase, ...]:
        """Return the round, if needed, that copies the result back to the ranks that sat out the collective."""
        if not len(self.even):
            return ()
        zeros = np.zeros_like(self.even)
        return (Phase(1, lambda _: Moves(self.odd, self.even, zeros, zeros + payload_bytes)),)


def halving_reduce_scatter(ranks: IntArray, cut: IntArray) -> Phase:
    """Return a recursive-halving reduce-scatter on 2^k ranks, after which ``ranks[c]`` holds the sum of chunk c.

    Each round halves both the distance between partners and the bytes that they exchange. ``cut`` holds the chunks'
    byte offsets.
    """
    return doubling_all_gather(ranks, cut).mirrored()


def doubling_all_gather(ranks: IntArray, cut: IntArray) -> Phase:
    """Return a recursive-doubling all-gather on 2^k ranks: partners at distance 1, 2, 4, ... swap all their data."""
    position = np.arange(len(ranks))

    def moves(step: int) -> Moves:
        reach = 1 << step
        first_chunk = position // reach * reach
        return Moves(ranks, ranks[position ^ reach], cut[first_chunk], cut[first_chunk + reach])

    return Phase(len(ranks).bit_length() - 1, moves)


def count_doubling_bytes(cut: IntArray) -> IntArray:
    """Return the bytes that each rank sends in a recursive-doubling all-gather of chunks at byte offsets ``cut``.

    They equal the bytes that it receives in a recursive-halving reduce-scatter.
    """
    position = np.arange(len(cut) - 1)
    reaches = [1 << step for step in range((len(cut) - 1).bit_length() - 1)]
    windows = [cut[position // reach * reach + reach] - cut[position // reach * reach] for reach in reaches]
    return sum(windows, start=np.zeros_like(position))


def bit_reversal_order(count: int) -> IntArray:
    """Return the bit-reversal permutation of ``range(count)``, where ``count`` is a power of two."""
    order = np.zeros(1, dtype=np.int64)
    while len(order) < count:
        order = np.concatenate([2 * order, 2 * order + 1])
    return order
