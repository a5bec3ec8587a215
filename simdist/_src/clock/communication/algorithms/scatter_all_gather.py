"""Van de Geijn's scatter and all-gather algorithm for large broadcasts (Barnett et al. 1994)."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.patterns import (
    binomial_scatter,
    find_subtree_ends,
    order_from_root,
    ring_all_gather,
)
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.transfers import Phase, chunk_offsets


@collectives.register("scatter_all_gather")
class ScatterAllGather(Plan):
    """A broadcast made of a binomial scatter and a ring all-gather; other operations use ``ring``.

    The payload S is split among the n ranks into chunks of c_j bytes. The rank at distance d from the root first sends
    the chunks of its descendants and then S - c_(d+1). This takes ceil(log2 n) + n - 1 rounds.

    Source: MPICH, src/mpi/coll/bcast/bcast_intra_scatter_ring_allgather.c. As in MPICH, the all-gather resends chunks
    that a rank already received during the scatter.
    """

    name: ClassVar[str] = "scatter_all_gather"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "broadcast":
            return Ring().phases(op, payload_bytes, members, root)
        ranks, cut = order_from_root(members, root), chunk_offsets(payload_bytes, members)
        return (binomial_scatter(ranks, cut), ring_all_gather(ranks, cut[:-1], cut[1:]))

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op != "broadcast" or members == 1:
            return Ring().sent(op, payload_bytes, members, root)
        cut = chunk_offsets(payload_bytes, members)
        scatter = cut[find_subtree_ends(members)] - cut[1:]
        gather = payload_bytes - np.roll(np.diff(cut), -1)
        return tuple(np.roll(scatter + gather, root).tolist())
