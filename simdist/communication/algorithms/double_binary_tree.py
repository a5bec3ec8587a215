"""Double binary tree plan: two trees with half the payload each; the leaves of one are inner nodes of the other."""

from __future__ import annotations

from functools import lru_cache
from typing import ClassVar

import numpy as np

from simdist.communication.algorithms.base import GroupShape, Plan, check_op, collectives
from simdist.communication.algorithms.channels import chains
from simdist.communication.algorithms.patterns import from_root
from simdist.communication.algorithms.ring import Ring
from simdist.communication.algorithms.streaming import Floats, Stream
from simdist.communication.algorithms.transfers import Phase, cuts
from simdist.communication.algorithms.trees import TreeEdges, depths, pipelined, spanned, tree_pair, up_and_down
from simdist.compat.keys import TreeAliases
from simdist.settings import PositiveInt
from simdist.units import Bytes


@collectives.register("double_binary_tree")
class DoubleBinaryTree(Plan, TreeAliases):
    """Two complementary trees, pipelined: about the ring's bytes for an all-reduce, in steps that grow with log2 n.

    Each half of the payload is summed up its tree and handed down again, in pieces of ``chunk``: a member sends a piece
    on as soon as it is complete, and up and down overlap. With h the height of the trees and p pieces in a half:

    ============== ======================================================== ===============
    operation      bytes sent by member i                                   steps of a piece
    ============== ======================================================== ===============
    all_reduce     per tree S/2 for its parent (but the tree's root) and    2 h + p - 1
                   S/2 for each of its children
    broadcast      S by the root, which feeds both trees of the others;     h + p
                   S/2 by these for each of their children
    others         as ``ring``, as NCCL has no trees for them
    ============== ======================================================== ===============

    Pieces follow each other (:mod:`simdist.communication.algorithms.streaming`): a step takes as long as a piece needs, and
    latency is paid once for each level, unless so few pieces may be under way that a connection waits for their
    receipts.

    The first half has the odd byte. On islands each is a chain, from its first member in the one tree and from its last
    in the other, and the trees span the chains' heads. On servers with several network cards each card has a pair of
    trees with its share of the payload, whose chains begin at the card's own member (NCCL).

    Source: Sanders, Speck & Träff 2009, "Two-tree algorithms for full bandwidth broadcast, reduction and scan"; NCCL
    2.30.7, src/graph/trees.cc (``ncclGetDtree``). The default piece is a slot of NCCL's
    buffers in its protocol Simple (4 MiB / 8), of which it has eight.

    Attributes:
        chunk: bytes of a piece.
        slots: how many pieces may be under way on a connection.
        homes, cards: the server, or else the island, and the network card of each member; filled in by :meth:`on`.
    """

    name: ClassVar[str] = "double_binary_tree"

    chunk: Bytes = 512 * 1024
    slots: PositiveInt = 8
    homes: tuple[int, ...] = ()
    cards: tuple[int, ...] = ()

    def on(self, group: GroupShape) -> Plan:
        for homes, cards in ((group.servers, group.cards), (group.islands, (0,) * group.members)):
            if 1 < len(set(homes)) < group.members:
                return DoubleBinaryTree(chunk=self.chunk, slots=self.slots, homes=homes, cards=cards)
        return DoubleBinaryTree(chunk=self.chunk, slots=self.slots)

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op not in ("all_reduce", "broadcast"):
            return self._ring(members).phases(op, payload_bytes, members, root)
        return pipelined(self._tree_edges(op, members, root), payload_bytes, self.chunk)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if members == 1 or op not in ("all_reduce", "broadcast"):
            return self._ring(members).sent(op, payload_bytes, members, root)
        edges = self._tree_edges(op, members, root)
        part = np.diff(cuts(payload_bytes, edges.trees))
        sent = np.zeros(members, dtype=np.int64)
        np.add.at(sent, edges.source, part[edges.tree])
        return tuple(sent.tolist())

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op not in ("all_reduce", "broadcast"):
            return self._ring(members).stream(op, payload_bytes, members, root)
        edges = self._tree_edges(op, members, root)
        size = -(-payload_bytes // edges.trees)
        pieces = max(1, -(-size // self.chunk))
        levels = int(edges.delay.max())

        def seconds(carrying: float, latency: Floats) -> float:
            of_level = np.zeros(levels + 1)
            np.maximum.at(of_level, edges.delay, latency)
            receipts = 2 * float(latency.max()) * (pieces - 1) / self.slots
            # all but one piece follow each other as fast as the busiest link can; that one goes all the way
            return max(carrying * (1 + (edges.way - 1) / pieces), receipts) + float(of_level.sum())

        return Stream(edges.ends, size, seconds)

    def _ring(self, members: int) -> Plan:
        return Ring().on(GroupShape(members, self.homes, self.homes, self.cards))

    def _tree_edges(self, op: str, members: int, root: int) -> TreeEdges:
        assert len(self.homes) in (0, members), "a plan for another group"
        return _broadcast(members, root) if op == "broadcast" else _all_reduce(members, self.homes, self.cards)


@lru_cache(maxsize=64)
def _all_reduce(members: int, homes: tuple[int, ...], cards: tuple[int, ...]) -> TreeEdges:
    """Up and down the trees, which are numbered pair by pair."""
    found: list[tuple[int, int, int, bool, int]] = []
    channels = chains(members, homes, cards)
    for channel, arrays in enumerate(channels):
        islands = [own.tolist() for own in arrays]
        # with a card for each channel both trees of a pair go over it; else they take the two ends of each island
        back = -1 if len(channels) == 1 else 1
        ends = [islands, [own[::back] for own in islands]]
        for tree, (own, parents) in enumerate(zip(ends, tree_pair(len(islands)), strict=True)):
            found += up_and_down(2 * channel + tree, spanned(own, parents, members))
    return TreeEdges.of(found)


@lru_cache(maxsize=64)
def _broadcast(members: int, root: int) -> TreeEdges:
    who = from_root(members, root).tolist()
    others = who[1:]
    edges = []
    for tree, parent in enumerate(tree_pair(len(others))):
        depth = depths(parent)
        for place, above in enumerate(parent):
            source = root if above == -1 else others[above]
            edges.append((source, others[place], depth[place], False, tree))
    return TreeEdges.of(edges)
