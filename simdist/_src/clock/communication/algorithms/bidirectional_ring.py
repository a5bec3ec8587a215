"""Bidirectional ring algorithm for full-duplex links."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.patterns import (
    chain_broadcast,
    merge_moves,
    order_from_root,
    pairwise_exchange,
    ring_all_gather,
    ring_reduce_scatter,
)
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets


@collectives.register("bidirectional_ring")
class BidirectionalRing(Plan):
    """Two concurrent rings in opposite directions, each carrying half of every chunk.

    The byte total equals that of ``ring``, spread over twice as many links. For payload S and n ranks, where rank j's
    chunk has c_j bytes, split into halves of a_j and b_j:

    ============== ============================================== ==================
    operation      bytes sent by rank i                           rounds
    ============== ============================================== ==================
    reduce_scatter S - c_i                                        n - 1
    all_gather     S - a_(i+1) - b_(i-1)                          n - 1
    all_reduce     the sum of both                                2 (n - 1)
    all_to_all     S - c_i (to i + k and i - k in round k)        floor(n/2)
    broadcast      root: 2 S; the two chain ends: 0; others: S    n - 1 + floor(n/2)
    ============== ============================================== ==================

    A broadcast sends the whole payload in n pieces in each direction, reaching half of the ranks each way. This is the
    one-dimensional case of the torus algorithm of TPU pods and Blue Gene (Jain & Sabharwal 2010, "Optimal bucket
    algorithms for large MPI collectives on torus interconnects").
    """

    name: ClassVar[str] = "bidirectional_ring"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (_both_ways_exchange(payload_bytes, cut),)
        if op == "broadcast":
            return (_both_ways_chain(order_from_root(members, root), cut),)
        ranks, low, middle, high = np.arange(members), cut[:-1], _chunk_midpoints(cut), cut[1:]
        scatter = _merge_rings(ring_reduce_scatter(ranks, low, middle, 1), ring_reduce_scatter(ranks, middle, high, -1))
        gather = _merge_rings(ring_all_gather(ranks, low, middle, 1), ring_all_gather(ranks, middle, high, -1))
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if members == 1:
            return (0,)
        if op == "broadcast":
            up = members // 2
            ends = {up % members, (up + 1) % members} - {0}
            both = up < members - 1
            sent = [0 if d in ends else payload_bytes for d in range(members)]
            sent[0] = 2 * payload_bytes if both else payload_bytes
            return tuple(sent[(i - root) % members] for i in range(members))
        cut = chunk_offsets(payload_bytes, members)
        lower, upper = _chunk_midpoints(cut) - cut[:-1], cut[1:] - _chunk_midpoints(cut)
        scatter = payload_bytes - lower - upper
        gather = payload_bytes - np.roll(lower, -1) - np.roll(upper, 1)
        by_op = {"all_gather": gather, "all_reduce": scatter + gather}
        return tuple(by_op.get(op, scatter).tolist())


def _chunk_midpoints(cut: IntArray) -> IntArray:
    return (cut[:-1] + cut[1:] + 1) // 2


def _merge_rings(one: Phase, other: Phase) -> Phase:
    """Run two rings with equally many rounds concurrently, merging transfers between the same two ranks."""
    first, second = one.moves(0), other.moves(0)
    source, target = np.concatenate([first.source, second.source]), np.concatenate([first.target, second.target])
    order = np.lexsort((target, source))
    source, target = source[order], target[order]

    def moves(step: int) -> Moves:
        up, down = one.moves(step), other.moves(step)
        start, stop = np.concatenate([up.start, down.start]), np.concatenate([up.stop, down.stop])
        return Moves(source, target, start[order], stop[order], up.adds)

    return Phase(one.steps, moves, one.alike and other.alike)


def _both_ways_exchange(payload_bytes: int, cut: IntArray) -> Phase:
    n, one_way = len(cut) - 1, pairwise_exchange(payload_bytes, cut).moves

    def moves(step: int) -> Moves:
        # With an even group size, both directions reach the same opposite rank.
        return one_way(step) if 2 * (step + 1) == n else merge_moves(one_way(step), one_way(n - 2 - step))

    return Phase(n // 2, moves)


def _both_ways_chain(ranks: IntArray, cut: IntArray) -> Phase:
    n = len(ranks)
    up, down = chain_broadcast(ranks[: n // 2 + 1], cut), chain_broadcast(ranks[-np.arange(n - n // 2)], cut)
    return Phase(up.steps, lambda step: merge_moves(up.moves(step), down.moves(step)))
