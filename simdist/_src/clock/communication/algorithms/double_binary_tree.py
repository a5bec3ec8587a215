"""Double binary tree algorithm: two complementary trees that each carry half of the payload."""

from __future__ import annotations

from functools import lru_cache
from typing import ClassVar

import numpy as np

from simdist._src.base.settings import PositiveInt
from simdist._src.base.settings.units import Bytes
from simdist._src.clock.communication.algorithms.base import GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.channels import build_channel_chains
from simdist._src.clock.communication.algorithms.patterns import order_from_root
from simdist._src.clock.communication.algorithms.pipelining import Floats, Stream
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.transfers import Phase, chunk_offsets
from simdist._src.clock.communication.algorithms.trees import (
    TreeEdges,
    build_all_reduce_edges,
    build_pipeline_phases,
    build_tree_pair,
    compute_depths,
    connect_chains,
)


@collectives.register("double_binary_tree")
class DoubleBinaryTree(Plan):
    """Two pipelined binary trees that all-reduce with about as many bytes as a ring and O(log n) latency.

    The leaves of one tree are the inner nodes of the other. Each half of the payload S is reduced up its tree and
    broadcast back down in pieces of ``chunk`` bytes. A rank forwards a piece as soon as it is complete, so the two
    directions overlap. For trees of height h and p pieces per half:

    ============== ======================================================== ===========
    operation      bytes sent by a rank                                     rounds
    ============== ======================================================== ===========
    all_reduce     per tree, S/2 to its parent (if any) and to each child   2 h + p - 1
    broadcast      root: S, feeding two trees over the other ranks;         h + p
                   other ranks: S/2 to each child
    others         as in ``ring``, because NCCL has no trees for them
    ============== ======================================================== ===========

    Rounds have no barrier between them (:mod:`simdist._src.clock.communication.algorithms.pipelining`). A round lasts
    one piece's transfer time and latency is paid once per level, unless ``slots`` is so small that connections wait for
    acknowledgments.

    If S is odd, the first half gets the extra byte. Each island (a set of nearby workers, such as a server) forms a
    chain, starting at its first rank in one tree and at its last rank in the other, and the trees connect the chain
    heads. On servers with several NICs, each NIC has its own pair of trees and share of the payload, with chains that
    start at that NIC's rank, as in NCCL.

    Source: Sanders, Speck & Träff 2009, "Two-tree algorithms for full bandwidth broadcast, reduction and scan"; NCCL
    2.30.7, src/graph/trees.cc (``ncclGetDtree``). The defaults match NCCL's Simple protocol, whose 4 MiB buffer has
    eight slots.

    Attributes:
        chunk: size of a pipelined piece in bytes.
        slots: maximum number of pieces in flight on a connection.
        homes, cards: server (or island) index and NIC index of each rank; set automatically from the placement.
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
        return build_pipeline_phases(self._tree_edges(op, members, root), payload_bytes, self.chunk)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if members == 1 or op not in ("all_reduce", "broadcast"):
            return self._ring(members).sent(op, payload_bytes, members, root)
        edges = self._tree_edges(op, members, root)
        part = np.diff(chunk_offsets(payload_bytes, edges.trees))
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

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            level_latency = np.zeros(levels + 1)
            np.maximum.at(level_latency, edges.delay, latency)
            ack_seconds = 2 * float(latency.max()) * (pieces - 1) / self.slots
            # One piece traverses the whole tree; the others follow at the rate of the busiest link.
            return max(transfer_seconds * (1 + (edges.relative_traversal_time - 1) / pieces), ack_seconds) + float(
                level_latency.sum()
            )

        return Stream(edges.endpoints, size, seconds)

    def _ring(self, members: int) -> Plan:
        return Ring().on(GroupShape(members, self.homes, self.homes, self.cards))

    def _tree_edges(self, op: str, members: int, root: int) -> TreeEdges:
        assert len(self.homes) in (0, members), "the algorithm was specialized for a different group size"
        return _broadcast(members, root) if op == "broadcast" else _all_reduce(members, self.homes, self.cards)


@lru_cache(maxsize=64)
def _all_reduce(members: int, homes: tuple[int, ...], cards: tuple[int, ...]) -> TreeEdges:
    """Return the reduce and broadcast edges of all trees, numbered so that NCCL channel c has trees 2c and 2c + 1."""
    rows: list[tuple[int, int, int, bool, int]] = []
    channels = build_channel_chains(members, homes, cards)
    for channel, arrays in enumerate(channels):
        islands = [ranks.tolist() for ranks in arrays]
        # With several NICs, both trees of a channel use its NIC. Otherwise they use opposite ends of each island.
        direction = -1 if len(channels) == 1 else 1
        ends = [islands, [ranks[::direction] for ranks in islands]]
        for tree, (ranks, parents) in enumerate(zip(ends, build_tree_pair(len(islands)), strict=True)):
            rows += build_all_reduce_edges(2 * channel + tree, connect_chains(ranks, parents, members))
    return TreeEdges.from_rows(rows)


@lru_cache(maxsize=64)
def _broadcast(members: int, root: int) -> TreeEdges:
    ranks = order_from_root(members, root).tolist()
    others = ranks[1:]
    edges = []
    for tree, parent in enumerate(build_tree_pair(len(others))):
        depth = compute_depths(parent)
        for position, parent_position in enumerate(parent):
            source = root if parent_position == -1 else others[parent_position]
            edges.append((source, others[position], depth[position], False, tree))
    return TreeEdges.from_rows(edges)
