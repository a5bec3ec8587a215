"""Pairwise exchange algorithm, in which a rank's messages never compete for a link."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.patterns import order_from_root, pairwise_exchange
from simdist._src.clock.communication.algorithms.transfers import Moves, Phase, chunk_offsets


@collectives.register("pairwise")
class Pairwise(Plan):
    """Pairwise exchange in n - 1 rounds: in round k, rank i sends to i + k and receives from i - k.

    The byte counts equal those of ``direct``. An all-reduce takes 2 (n - 1) rounds. MPICH uses this algorithm for large
    reduce-scatters (src/mpi/coll/reduce_scatter_block/reduce_scatter_block_intra_pairwise.c).
    """

    name: ClassVar[str] = "pairwise"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op == "broadcast":
            ranks, ends = order_from_root(members, root), np.array([0, payload_bytes])
            return (Phase(members - 1, lambda step: Moves(ranks[:1], ranks[step + 1 : step + 2], ends[:1], ends[1:])),)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (pairwise_exchange(payload_bytes, cut),)
        member = np.arange(members)

        def to_owner(step: int) -> Moves:
            target = (member + 1 + step) % members
            return Moves(member, target, cut[target], cut[target + 1], adds=True)

        scatter = Phase(members - 1, to_owner)
        gather = scatter.mirrored()
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return Direct().sent(op, payload_bytes, members, root)
