"""Rabenseifner's recursive halving and doubling algorithm."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.hypercube import (
    Folding,
    bit_reversal_order,
    count_doubling_bytes,
    doubling_all_gather,
    halving_reduce_scatter,
)
from simdist._src.clock.communication.algorithms.patterns import (
    binomial_scatter,
    find_subtree_ends,
    order_from_root,
    pairwise_exchange,
)
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets


@collectives.register("halving_doubling")
class HalvingDoubling(Plan):
    """Recursive halving and doubling: a ring's byte count in log2 n rounds per pass if n is a power of two.

    Here n is the number of ranks. For other n, only a *core* of m ranks takes part, where m is the largest power of two
    below n, as in MPICH. In each of the first n - m pairs, the even rank sends its whole payload S to the odd rank and
    later receives the result, which costs 2 S per pair. Let w be the bytes that a core rank sends during doubling, S (m
    - 1)/m if m divides S:

    ============== ======================== ============================ ==============
    operation      sent by a core rank      extra bytes per pair         rounds
    ============== ======================== ============================ ==============
    all_reduce     S - its block + w        even: S; odd: S              2 log2 m (+ 2)
    reduce_scatter S - its block            even: S; odd: c              log2 m (+ 1)
    all_gather     w                        even: c; odd: S - c          log2 m (+ 1)
    all_to_all     pairwise, as in ``ring``                              n - 1
    broadcast      its subtree + w          S from a core rank           2 log2 m (+ 1)
    ============== ======================== ============================ ==============

    The rounds in parentheses apply if m < n. c is the size of the even rank's chunk. A block is one of m parts of S in
    an all-reduce, and otherwise the chunks of the ranks that a core rank represents.

    A broadcast is a binomial scatter and a doubling all-gather among the m ranks nearest the root (van de Geijn), which
    then forward the payload to the rest. An all-reduce exchanges the largest halves with the nearest partners (MPICH's
    allreduce_intra_reduce_scatter_allgather.c). A reduce-scatter exchanges them with the farthest partners, so that
    each rank ends with its own chunk.
    """

    name: ClassVar[str] = "halving_doubling"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (pairwise_exchange(payload_bytes, cut),)
        if op == "broadcast":
            return _broadcast(order_from_root(members, root), payload_bytes)
        folding = Folding.for_group_size(members)
        core = folding.core
        if op == "all_reduce":
            block, ranks = chunk_offsets(payload_bytes, len(core)), core[bit_reversal_order(len(core))]
            fold, unfold = folding.fold(payload_bytes), folding.unfold(payload_bytes)
            return (*fold, halving_reduce_scatter(ranks, block), doubling_all_gather(ranks, block), *unfold)
        block = cut[np.append(folding.first, members)]
        even, odd = folding.even, folding.odd
        if op == "reduce_scatter":
            return (
                *folding.fold(payload_bytes),
                halving_reduce_scatter(core, block),
                *_single_step(odd, even, cut[even], cut[odd]),
            )
        start, stop = np.stack([0 * even, cut[odd]], 1), np.stack([cut[even], 0 * even + payload_bytes], 1)
        all_but_own = _single_step(np.repeat(odd, 2), np.repeat(even, 2), start.ravel(), stop.ravel())
        return (*_single_step(even, odd, cut[even], cut[odd]), doubling_all_gather(core, block), *all_but_own)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        sizes = np.diff(cut)
        if op == "all_to_all":
            return tuple((payload_bytes - sizes).tolist())
        folding = Folding.for_group_size(members)
        core, even, odd = folding.core, folding.even, folding.odd
        sent = np.zeros(members, dtype=np.int64)
        if op == "broadcast":
            m = len(core)
            block = chunk_offsets(payload_bytes, m)
            sent[:m] = block[find_subtree_ends(m)] - block[1:] + count_doubling_bytes(block)
            sent[: members - m] += payload_bytes
            return tuple(np.roll(sent, root).tolist())
        if op == "all_reduce":
            block, ranks = chunk_offsets(payload_bytes, len(core)), core[bit_reversal_order(len(core))]
            sent[ranks] = payload_bytes - np.diff(block) + count_doubling_bytes(block)
            sent[even] += payload_bytes
            sent[odd] += payload_bytes
            return tuple(sent.tolist())
        block = cut[np.append(folding.first, members)]
        if op == "reduce_scatter":
            sent[core] = payload_bytes - np.diff(block)
            sent[even] += payload_bytes
            sent[odd] += sizes[even]
        else:
            sent[core] = count_doubling_bytes(block)
            sent[even] += sizes[even]
            sent[odd] += payload_bytes - sizes[even]
        return tuple(sent.tolist())


def _broadcast(ranks: IntArray, payload_bytes: int) -> tuple[Phase, ...]:
    core = ranks[: 1 << (len(ranks).bit_length() - 1)]
    extra = ranks[len(core) :]
    block = chunk_offsets(payload_bytes, len(core))
    zeros = np.zeros_like(extra)
    forward = _single_step(core[: len(extra)], extra, zeros, zeros + payload_bytes)
    return (binomial_scatter(core, block), doubling_all_gather(core, block), *forward)


def _single_step(source: IntArray, target: IntArray, start: IntArray, stop: IntArray) -> tuple[Phase, ...]:
    """Return a tuple with one single-round phase of the given transfers, or an empty tuple if there are none."""
    return (Phase(1, lambda _: Moves(source, target, start, stop)),) if len(source) else ()
