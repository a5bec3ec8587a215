"""Communication patterns shared by several collective algorithms.

``ranks`` maps each position in a pattern to a group rank, and ``cut`` holds the byte offsets of the chunks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from simdist._src.clock.communication.algorithms.transfers import IntArray, Messages, Moves, Phase, SizeRotation


def ring_reduce_scatter(ranks: IntArray, low: IntArray, high: IntArray, hop: int = 1) -> Phase:
    """Return the messages of a ring reduce-scatter in which ``ranks[i]`` sends to ``ranks[i + hop]``, cyclically.

    Afterward, ``ranks[i]`` holds the reduced bytes ``low[i]:high[i]`` of the buffer.
    """
    return _ring_pass(ranks, low, high, hop, 1)


def ring_all_gather(ranks: IntArray, low: IntArray, high: IntArray, hop: int = 1) -> Phase:
    """Return a ring all-gather: ``ranks[i]`` starts with bytes ``low[i]:high[i]`` and sends to ``ranks[i + hop]``."""
    return _ring_pass(ranks, low, high, hop, 0)


def _ring_pass(ranks: IntArray, low: IntArray, high: IntArray, hop: int, late: int) -> Phase:
    n = len(ranks)
    position = np.arange(n)
    target = ranks[(position + hop) % n]
    sizes = high - low

    def moves(step: int) -> Moves:
        chunk = (position - hop * (step + late)) % n
        return Moves(ranks, target, low[chunk], high[chunk], adds=late == 1)

    def totals() -> list[Messages]:
        # Each rank forwards every chunk except the one that an n-th step would send.
        return [(ranks, target, sizes.sum() - sizes[(position - hop * (n - 1 + late)) % n])]

    return Phase(
        n - 1, moves, alike=bool((sizes == sizes[0]).all()), turn=SizeRotation(sizes, hop, late), totals=totals
    )


def merge_moves(*parts: Moves) -> Moves:
    """Merge sets of concurrent transfers into one message per rank pair. Either all or none must be reductions."""
    source, target, start, stop = map(np.concatenate, zip(*(part[:4] for part in parts), strict=True))
    return Moves(source, target, start, stop, parts[0].adds).sort_by_pair()


def merge_concurrent_phases(phases: Sequence[Phase]) -> Phase:
    """Merge message schedules with equally many rounds to run concurrently, as one message per rank pair and round."""
    if len(phases) == 1:
        return phases[0]

    def moves(step: int) -> Moves:
        return merge_moves(*(phase.moves(step) for phase in phases))

    def totals() -> list[Messages]:
        batches = [batch for phase in phases for batch in phase.sum_messages()]
        source, target, size = map(np.concatenate, zip(*batches, strict=True))
        return [(source, target, size)]

    return Phase(phases[0].steps, moves, alike=all(phase.alike for phase in phases), totals=totals)


def pairwise_exchange(payload_bytes: int, cut: IntArray) -> Phase:
    """Return an all-to-all in which rank i sends to rank i + k in round k; ``cut`` holds the chunks' byte offsets."""
    n = len(cut) - 1
    member = np.arange(n)
    buffer = member * payload_bytes

    def moves(step: int) -> Moves:
        target = (member + 1 + step) % n
        return Moves(member, target, buffer + cut[target], buffer + cut[target + 1])

    return Phase(n - 1, moves, exchange=np.diff(cut))


def chain_broadcast(ranks: IntArray, cut: IntArray) -> Phase:
    """Return a pipelined broadcast along the chain ``ranks``, with the payload split at the offsets ``cut``.

    Each rank forwards a piece one round after receiving it.
    """
    pieces = len(cut) - 1

    def moves(step: int) -> Moves:
        position = np.arange(max(0, step - pieces + 1), min(len(ranks) - 1, step + 1))
        return Moves(ranks[position], ranks[position + 1], cut[step - position], cut[step - position + 1])

    def totals() -> list[Messages]:
        return [(ranks[:-1], ranks[1:], np.full(len(ranks) - 1, cut[-1] - cut[0]))]

    return Phase(pieces + len(ranks) - 2, moves, totals=totals)


def binomial_broadcast(ranks: IntArray, payload_bytes: int) -> Phase:
    """Return a binomial-tree broadcast from ``ranks[0]`` that sends to the farthest rank first."""

    def moves(step: int) -> Moves:
        source, target, _ = _branches(len(ranks), step)
        zeros = np.zeros_like(source)
        return Moves(ranks[source], ranks[target], zeros, zeros + payload_bytes)

    return Phase(tree_depth(len(ranks)), moves)


def binomial_scatter(ranks: IntArray, cut: IntArray) -> Phase:
    """Return a binomial-tree scatter from ``ranks[0]`` that gives ``ranks[i]`` the bytes ``cut[i]:cut[i + 1]``."""

    def moves(step: int) -> Moves:
        source, target, last = _branches(len(ranks), step)
        return Moves(ranks[source], ranks[target], cut[target], cut[last])

    return Phase(tree_depth(len(ranks)), moves)


def tree_depth(members: int) -> int:
    """Return ceil(log2(members)), the number of rounds in a binomial tree."""
    return (members - 1).bit_length()


def find_subtree_ends(members: int) -> IntArray:
    """Return ``end`` such that the subtree of node i in a binomial tree consists of the nodes ``i:end[i]``."""
    position = np.arange(members)
    lowest_bit = np.where(position == 0, 1 << tree_depth(members), position & -position)
    return np.minimum(position + lowest_bit, members)


def count_children(members: int) -> IntArray:
    """Return the number of children of each node in a binomial tree of ``members`` nodes, rooted at node 0."""
    descendants = find_subtree_ends(members) - np.arange(members) - 1
    return np.array([int(count).bit_length() for count in descendants], dtype=np.int64)


def _branches(members: int, step: int) -> tuple[IntArray, IntArray, IntArray]:
    """Return (senders, receivers, receivers' subtree ends) in round ``step`` of a ``members``-rank binomial tree."""
    reach = 1 << (tree_depth(members) - 1 - step)
    source = np.arange(0, members - reach, 2 * reach)
    target = source + reach
    return source, target, np.minimum(target + reach, members)


def order_from_root(members: int, root: int) -> IntArray:
    """Return all ranks in cyclic order, starting at ``root``."""
    return (root + np.arange(members)) % members
