"""Bruck's algorithm for small payloads on groups of any size."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.patterns import (
    binomial_broadcast,
    count_children,
    order_from_root,
    tree_depth,
)
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets


@collectives.register("bruck")
class Bruck(Plan):
    """Bruck's algorithm: each rank sends to the ranks 1, 2, 4, ... away, in ceil(log2 n) rounds for any n.

    For payload S and n ranks, where rank j's chunk has c_j bytes, summed over rounds k = 0, 1, ...:

    ============== ============================================================= ==================
    operation      bytes sent by rank i                                          rounds
    ============== ============================================================= ==================
    all_gather     c_i to c_(i+b-1) for b = 2^k (n - 2^k in the last round)      log2 n
    reduce_scatter S - c_i (the all-gather in reverse)                           log2 n
    all_reduce     the sum of both                                               2 log2 n
    all_to_all     c_(i+d-d mod 2^k) for each distance d < n with bit k set      log2 n
    broadcast      S per child in a binomial tree                                log2 n
    ============== ============================================================= ==================

    An all-to-all sends about (n/2) log2 n chunks instead of n - 1: forwarding trades extra bytes for fewer rounds.

    Source: Bruck, Ho, Kipnis, Upfal & Weathersby 1997, "Efficient algorithms for all-to-all communications in multiport
    message-passing systems".
    """

    name: ClassVar[str] = "bruck"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op == "broadcast":
            return (binomial_broadcast(order_from_root(members, root), payload_bytes),)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (_exchange(payload_bytes, cut),)
        gather = _gather(cut)
        scatter = gather.mirrored()
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op == "broadcast":
            return tuple((np.roll(count_children(members), root) * payload_bytes).tolist())
        member, own = np.arange(members), np.diff(chunk_offsets(payload_bytes, members))
        if op == "all_to_all":
            sent = np.zeros_like(member)
            for bit in range(tree_depth(members)):
                for distance in range(1, members):
                    if distance >> bit & 1:
                        sent += own[(member + (distance >> bit << bit)) % members]
            return tuple(sent.tolist())
        scatter = payload_bytes - own
        twice = np.concatenate(([0], np.cumsum(np.concatenate([own, own]))))
        blocks = [min(1 << bit, members - (1 << bit)) for bit in range(tree_depth(members))]
        gather = sum((twice[member + count] - twice[member] for count in blocks), start=np.zeros_like(member))
        by_op = {"all_gather": gather, "all_reduce": scatter + gather}
        return tuple(by_op.get(op, scatter).tolist())


def _gather(cut: IntArray) -> Phase:
    """Return Bruck's all-gather: in round k, rank i sends up to 2^k chunks, from chunk i on, to rank i - 2^k."""
    n = len(cut) - 1
    member = np.arange(n)

    def moves(step: int) -> Moves:
        reach = 1 << step
        last = member + min(reach, n - reach)
        around = np.maximum(last - n, 0)
        start = np.stack([cut[member], np.zeros(n, dtype=np.int64)], axis=1).ravel()
        stop = np.stack([cut[np.minimum(last, n)], cut[around]], axis=1).ravel()
        pieces = Moves(np.repeat(member, 2), np.repeat((member - reach) % n, 2), start, stop)
        return pieces.where(np.stack([around >= 0, around > 0], axis=1).ravel())

    return Phase(tree_depth(n), moves)


def _exchange(payload_bytes: int, cut: IntArray) -> Phase:
    """Return Bruck's all-to-all: in round k, a chunk moves 2^k ranks on if bit k of its total distance is set."""
    n = len(cut) - 1

    def moves(step: int) -> Moves:
        reach = 1 << step
        distance = np.arange(n)
        distance = distance[distance >> step & 1 == 1]
        holder, offset = (grid.ravel() for grid in np.meshgrid(np.arange(n), distance, indexing="ij"))
        origin = (holder - offset % reach) % n
        destination = (origin + offset) % n
        buffer = origin * payload_bytes
        return Moves(holder, (holder + reach) % n, buffer + cut[destination], buffer + cut[destination + 1])

    return Phase(tree_depth(n), moves)
