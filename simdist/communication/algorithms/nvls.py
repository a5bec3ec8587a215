"""NCCL's NVLS: all-reduces that the switches of NVLink sum and copy, and trees between servers."""

from __future__ import annotations

from functools import lru_cache
from typing import ClassVar

import numpy as np

from simdist.communication.algorithms.base import Plan
from simdist.communication.algorithms.nccl_model import Gpu, Hops, Servers
from simdist.communication.algorithms.streaming import Edges, Floats, Stream
from simdist.communication.algorithms.transfers import Column, Flags, Moves, Phase, cuts
from simdist.communication.algorithms.trees import TreeEdges, pipelined, tree_pair, up_and_down

#: bytes of a piece on the trees (src/enqueue.cc)
_PIECE = 256 * 1024


class Nvls(Plan):
    """Each GPU is the head of a share of the payload: it gets the sum of its server, and hands it to all of it.

    Heads of one number, which are on one rail, sum over the servers up and down a pair of binary trees. With m GPUs a
    server, member i sends each other GPU of its server that one's share, and its own share s_i to each of them
    afterwards: S + (m - 2) s_i, and on the trees half of s_i to its parent and to each of its children in each of the
    two. That is what arrives somewhere; the switches, which sum what comes and copy what goes, carry less. For
    all-reduces only.

    Source: NCCL 2.30.7, src/graph/connect.cc (``NCCL_ALGO_NVLS``, ``NCCL_ALGO_NVLS_TREE``).

    Attributes:
        servers: of each member; all have equally many.
        gpu: kind of the GPUs.
        far: whether the latency of the network counts.
    """

    name: ClassVar[str] = "nvls"

    servers: tuple[int, ...]
    gpu: Gpu
    far: bool = True

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        heads, head_of = self._heads(op, members)
        share = cuts(payload_bytes, 2 * len(heads))[::2]
        # everybody to everybody else of its server
        own, other = np.nonzero(~np.eye(len(heads), dtype=bool))
        source, target = heads[own].ravel(), heads[other].ravel()
        order = np.lexsort((target, source))
        source, target = source[order], target[order]
        head = head_of[target]

        def gather(step: int) -> Moves:
            return Moves(source, target, share[head], share[head + 1], adds=True)

        within = Phase(1, gather)
        across = pipelined(_trees(self.servers), payload_bytes, _PIECE) if heads.shape[1] > 1 else ()
        return (within, *across, within.mirrored())

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        heads, head_of = self._heads(op, members)
        parts = np.diff(cuts(payload_bytes, 2 * len(heads)))
        sent = payload_bytes + (len(heads) - 2) * (parts[::2] + parts[1::2])[head_of]
        if heads.shape[1] > 1:
            edges = _trees(self.servers)
            np.add.at(sent, edges.source, parts[edges.tree])
        return tuple(sent.tolist())

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        heads, _ = self._heads(op, members)
        group = Servers(members, heads.shape[1], len(heads), self.gpu)
        edges, crossing = _connections(self.servers, group.nvls_units)

        def seconds(carrying: float, latency: Floats) -> float:
            return group.nvls_seconds(payload_bytes, carrying, Hops.of(latency, crossing, known=self.far))

        return Stream(edges, -(-payload_bytes // (2 * len(heads))), seconds)

    def _heads(self, op: str, members: int) -> tuple[Column, Column]:
        assert op == "all_reduce", "NVLS sums"
        assert len(self.servers) == members, "a plan for another group"
        return _heads(self.servers)


@lru_cache(maxsize=64)
def _heads(servers: tuple[int, ...]) -> tuple[Column, Column]:
    """Return the members of each head's number, shape [heads, servers], and the number of each member."""
    heads = np.argsort(np.array(servers), kind="stable").reshape(len(set(servers)), -1).T
    number = np.empty(len(servers), dtype=np.int64)
    number[heads] = np.arange(len(heads))[:, None]
    return heads, number


@lru_cache(maxsize=64)
def _trees(servers: tuple[int, ...]) -> TreeEdges:
    """Up and down the pair of trees of each head."""
    heads, _ = _heads(servers)
    found = [
        (int(own[source]), int(own[target]), delay, adds, 2 * head + tree)
        for head, own in enumerate(heads)
        for tree, parents in enumerate(tree_pair(heads.shape[1]))
        for source, target, delay, adds, _ in up_and_down(tree, parents)
    ]
    return TreeEdges.of(found)


@lru_cache(maxsize=64)
def _connections(servers: tuple[int, ...], units: int) -> tuple[Edges, Flags]:
    """Return what puts the load of NVLS on the links, and which of it goes from server to server.

    A connection carries half of a head's share. On the trees each is one; to and from its switch each GPU has
    ``units``.
    """
    heads, _ = _heads(servers)
    source, target = np.tile(heads.ravel(), units), np.tile(np.roll(heads, -1, axis=0).ravel(), units)
    inside = len(source)
    if heads.shape[1] > 1:
        trees = _trees(servers)
        source, target = np.concatenate([source, trees.source]), np.concatenate([target, trees.target])
    return Edges(source, target), np.arange(len(source)) >= inside
