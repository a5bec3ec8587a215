"""Binomial tree algorithm for small broadcasts and reductions."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.patterns import (
    binomial_broadcast,
    binomial_scatter,
    count_children,
    find_subtree_ends,
    order_from_root,
    pairwise_exchange,
)
from simdist._src.clock.communication.algorithms.transfers import Phase, chunk_offsets


@collectives.register("binomial_tree")
class BinomialTree(Plan):
    """A binomial tree that reduces or gathers to the root, then broadcasts or scatters, without pipelining.

    The root is rank 0 except in a broadcast. Each of the n ranks owns one chunk of the payload S. For a rank with k
    children, whose subtree (including itself) owns t bytes:

    ============== ============================================================== ==============
    operation      bytes sent                                                     rounds
    ============== ============================================================== ==============
    broadcast      k S                                                            log2 n
    all_reduce     reduce S (except the root), broadcast k S                      2 log2 n
    reduce_scatter reduce S (except the root), scatter t minus its own chunk      2 log2 n
    all_gather     gather t (except the root), broadcast k S                      2 log2 n
    all_to_all     pairwise, as in ``ring``                                       n - 1
    ============== ============================================================== ==============

    log2 n is rounded up. The farthest half is reached first, as in MPICH (src/mpi/coll/bcast/bcast_intra_binomial.c).
    """

    name: ClassVar[str] = "binomial_tree"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (pairwise_exchange(payload_bytes, cut),)
        if op == "broadcast":
            return (binomial_broadcast(order_from_root(members, root), payload_bytes),)
        ranks = np.arange(members)
        broadcast, scatter = binomial_broadcast(ranks, payload_bytes), binomial_scatter(ranks, cut)
        by_op = {
            "all_reduce": (broadcast.mirrored(), broadcast),
            "reduce_scatter": (broadcast.mirrored(), scatter),
            "all_gather": (_reverse_scatter(scatter), broadcast),
        }
        return by_op[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        cut, children = chunk_offsets(payload_bytes, members), count_children(members)
        if op == "all_to_all":
            return tuple((payload_bytes - np.diff(cut)).tolist())
        if op == "broadcast":
            return tuple((np.roll(children, root) * payload_bytes).tolist())
        below_root = np.arange(members) > 0
        end = cut[find_subtree_ends(members)]
        by_op = {
            "all_reduce": below_root * payload_bytes + children * payload_bytes,
            "reduce_scatter": below_root * payload_bytes + end - cut[1:],
            "all_gather": below_root * (end - cut[:-1]) + children * payload_bytes,
        }
        return tuple(by_op[op].tolist())


def _reverse_scatter(scatter: Phase) -> Phase:
    """Reverse a scatter phase into a gather, which copies instead of summing."""
    backwards = scatter.mirrored()
    return Phase(backwards.steps, lambda step: backwards.moves(step)._replace(adds=False))
