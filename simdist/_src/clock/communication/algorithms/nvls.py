"""NCCL's NVLS (NVLink SHARP) all-reduce."""

from __future__ import annotations

from functools import lru_cache
from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan
from simdist._src.clock.communication.algorithms.nccl_model import NCCL_BUFFER_BYTES, Gpu, HopLatencies, NcclCostModel
from simdist._src.clock.communication.algorithms.pipelining import Edges, Floats, Stream
from simdist._src.clock.communication.algorithms.transfers import BoolArray, IntArray, Moves, Phase, chunk_offsets
from simdist._src.clock.communication.algorithms.trees import (
    TreeEdges,
    build_all_reduce_edges,
    build_pipeline_phases,
    build_tree_pair,
)

#: Size in bytes of a pipelined piece on the inter-server trees (src/enqueue.cc).
_PIECE = 256 * 1024


class Nvls(Plan):
    """An all-reduce that reduces and multicasts in the NVLink switches, and uses binary trees between servers.

    Each GPU is the head of one share of the payload S: it receives its server's sum of that share and later distributes
    the result. Heads with the same index use NICs with the same index and reduce across servers over a double binary
    tree.

    With m GPUs per server, rank i sends each local peer that peer's share and later its own share s_i, for a total of S
    + (m - 2) s_i. In each of the two trees it also sends s_i / 2 to its parent and to each child. These counts are
    logical bytes; the links carry less because the switches reduce and multicast.

    Source: NCCL 2.30.7, src/graph/connect.cc (``NCCL_ALGO_NVLS``, ``NCCL_ALGO_NVLS_TREE``).

    Attributes:
        servers: server index of each rank. All servers must have the same number of ranks.
        gpu: GPU model.
        far: whether to include the network's latency. True for timing, False for algorithm selection.
        buffer: bytes in flight per connection.
    """

    name: ClassVar[str] = "nvls"

    servers: tuple[int, ...]
    gpu: Gpu
    far: bool = True
    buffer: int = NCCL_BUFFER_BYTES

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        heads, head_of = self._heads(op, members)
        share = chunk_offsets(payload_bytes, 2 * len(heads))[::2]
        # All ordered pairs of ranks within each server.
        own, other = np.nonzero(~np.eye(len(heads), dtype=bool))
        source, target = heads[own].ravel(), heads[other].ravel()
        head = head_of[target]
        gather = Moves(source, target, share[head], share[head + 1], adds=True).sort_by_pair()
        within = Phase(1, lambda _: gather)
        across = build_pipeline_phases(_trees(self.servers), payload_bytes, _PIECE) if heads.shape[1] > 1 else ()
        return (within, *across, within.mirrored())

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        heads, head_of = self._heads(op, members)
        parts = np.diff(chunk_offsets(payload_bytes, 2 * len(heads)))
        sent = payload_bytes + (len(heads) - 2) * (parts[::2] + parts[1::2])[head_of]
        if heads.shape[1] > 1:
            edges = _trees(self.servers)
            np.add.at(sent, edges.source, parts[edges.tree])
        return tuple(sent.tolist())

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        heads, _ = self._heads(op, members)
        group = NcclCostModel(members, heads.shape[1], len(heads), self.gpu)
        edges, crossing = _connections(self.servers, group.nvls_units)

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            hops = HopLatencies.from_edges(latency, crossing, known=self.far, tree=edges)
            return group.nvls_seconds(payload_bytes, transfer_seconds, hops)

        return Stream(edges, -(-payload_bytes // (2 * len(heads))), seconds, self.buffer, as_known=not self.far)

    def _heads(self, op: str, members: int) -> tuple[IntArray, IntArray]:
        assert op == "all_reduce", "NVLS supports only all_reduce"
        assert len(self.servers) == members, "the algorithm was specialized for a different group size"
        return _heads(self.servers)


@lru_cache(maxsize=64)
def _heads(servers: tuple[int, ...]) -> tuple[IntArray, IntArray]:
    """Return the ranks arranged as [GPUs per server, servers], and each rank's position in its server."""
    heads = np.argsort(np.array(servers), kind="stable").reshape(len(set(servers)), -1).T
    head_index = np.empty(len(servers), dtype=np.int64)
    head_index[heads] = np.arange(len(heads))[:, None]
    return heads, head_index


@lru_cache(maxsize=64)
def _trees(servers: tuple[int, ...]) -> TreeEdges:
    """Return the reduce and broadcast edges of the double binary trees across servers, one per local GPU index."""
    heads, _ = _heads(servers)
    rows = [
        (int(ranks[source]), int(ranks[target]), delay, adds, 2 * head + tree)
        for head, ranks in enumerate(heads)
        for tree, parents in enumerate(build_tree_pair(heads.shape[1]))
        for source, target, delay, adds, _ in build_all_reduce_edges(tree, parents)
    ]
    return TreeEdges.from_rows(rows)


@lru_cache(maxsize=64)
def _connections(servers: tuple[int, ...], units: int) -> tuple[Edges, BoolArray]:
    """Return rank pairs that reproduce the link load of an NVLink SHARP all-reduce, and a mask of inter-server ones.

    Every pair carries payload / (2 x GPUs per server) bytes. Each tree edge appears once, and each GPU has ``units``
    pairs through its NVLink switch.
    """
    heads, _ = _heads(servers)
    source, target = np.tile(heads.ravel(), units), np.tile(np.roll(heads, -1, axis=0).ravel(), units)
    inside = len(source)
    if heads.shape[1] > 1:
        trees = _trees(servers)
        source, target = np.concatenate([source, trees.source]), np.concatenate([target, trees.target])
    return Edges(source, target), np.arange(len(source)) >= inside
