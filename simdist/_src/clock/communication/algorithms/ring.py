"""Ring algorithm, which is bandwidth-optimal for large payloads."""

from __future__ import annotations

from functools import lru_cache
from operator import ne
from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.channels import (
    build_channel_rings,
    split_chunks_by_channel,
    split_payload_by_channel,
)
from simdist._src.clock.communication.algorithms.patterns import (
    chain_broadcast,
    merge_concurrent_phases,
    pairwise_exchange,
    ring_all_gather,
    ring_reduce_scatter,
)
from simdist._src.clock.communication.algorithms.pipelining import Edges, Floats, Stream
from simdist._src.clock.communication.algorithms.transfers import IntArray, Phase, chunk_offsets


@collectives.register("ring")
class Ring(Plan):
    """The NCCL-style ring: each of n ranks sends 1/n of the payload per round for n - 1 rounds (all-reduce: twice).

    For a full buffer of S bytes, where rank i's chunk has c_i bytes (S/n if n divides S):

    ============== ================================= ====================
    operation      bytes sent by rank i              rounds
    ============== ================================= ====================
    reduce_scatter S - c_i                           n - 1
    all_gather     S - c_(i+1)                       n - 1
    all_reduce     2 S - c_i - c_(i+1)               2 (n - 1)
    all_to_all     S - c_i (to i + k in round k)     n - 1
    broadcast      S; 0 by the last rank of the ring 2 (n - 1)
    ============== ================================= ====================

    As in NCCL, a broadcast pipelines n chunks along the ring from the root. It sends the minimum of (n - 1) S in total
    and takes about as long as an all-reduce.

    :class:`MultiChannelRing` is used instead if servers have several NICs or a server's ranks are not consecutive.
    """

    name: ClassVar[str] = "ring"

    def on(self, group: GroupShape) -> Plan:
        multi_nic = len(build_channel_rings(group.members, group.servers, group.cards)) > 1
        # If ranks are interleaved across servers, a ring in rank order would visit each server repeatedly.
        interleaved = sum(map(ne, group.servers, group.servers[1:], strict=False)) >= len(set(group.servers)) > 1
        return MultiChannelRing(servers=group.servers, cards=group.cards) if multi_nic or interleaved else Ring()

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        if op == "all_to_all":
            return (pairwise_exchange(payload_bytes, cut),)
        orders = self._orders(members)
        if op == "broadcast":
            pieces = split_payload_by_channel(payload_bytes, len(orders), members)
            chains = zip(_from_root(orders, root), pieces, strict=True)
            return (merge_concurrent_phases([chain_broadcast(ranks, offsets) for ranks, offsets in chains]),)
        parts = [
            (ranks, low[ranks], high[ranks])
            for ranks, low, high in zip(orders, *split_chunks_by_channel(cut, len(orders)), strict=True)
        ]
        scatter = merge_concurrent_phases([ring_reduce_scatter(*part) for part in parts])
        gather = merge_concurrent_phases([ring_all_gather(*part) for part in parts])
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if members == 1:
            return (0,)
        cut, orders = chunk_offsets(payload_bytes, members), self._orders(members)
        if op == "broadcast":
            sent = np.full(members, payload_bytes)
            np.subtract.at(sent, _from_root(orders, root)[:, -1], np.diff(chunk_offsets(payload_bytes, len(orders))))
            return tuple(sent.tolist())
        gather = np.full(members, payload_bytes)
        for ranks, low, high in zip(orders, *split_chunks_by_channel(cut, len(orders)), strict=True):
            gather[ranks] -= np.roll((high - low)[ranks], -1)
        scatter = payload_bytes - np.diff(cut)
        by_op = {"all_gather": gather, "all_reduce": scatter + gather}
        return tuple(by_op.get(op, scatter).tolist())

    def _orders(self, members: int) -> IntArray:
        """Return the rank order of each ring; shape [rings, members]."""
        return np.arange(members)[None]


class MultiChannelRing(Ring):
    """One ring per NIC of a server, each carrying an equal share of every chunk.

    A rank sends as many bytes as in a single ring (:class:`Ring`, whose rank i + 1 is here the successor in each ring).
    For payload S, n ranks and k NICs per server, each NIC sends (n - 1)/n S/k, or twice that for an all-reduce
    (:mod:`simdist._src.clock.communication.algorithms.channels`). The rings are pipelined
    (:mod:`simdist._src.clock.communication.algorithms.pipelining`), since every round would otherwise wait for the
    slowest link.

    Attributes:
        servers, cards: server index and NIC index of each rank.
    """

    servers: tuple[int, ...]
    cards: tuple[int, ...]

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op == "all_to_all":
            return None
        hops = (2 if op == "all_reduce" else 1) * (members - 1)
        # A broadcast must fill its pipeline: the last of n pieces starts once the first has crossed the ring.
        fill_factor = 1 + (members - 2) / members if op == "broadcast" else 1.0

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            return transfer_seconds * fill_factor + hops * float(latency.mean())

        return Stream(self.edges(op, members, root), self.bytes_per_edge(op, payload_bytes, members), seconds)

    def edges(self, op: str, members: int, root: int) -> Edges:
        """Return the (sender, receiver) rank pairs of all rings for collective ``op``; broadcasts start at ``root``."""
        assert len(self.servers) in (0, members), "the algorithm was specialized for a different group size"
        return _edges(members, self.servers, self.cards, root if op == "broadcast" else None)

    def bytes_per_edge(self, op: str, payload_bytes: int, members: int) -> int:
        """Return the bytes, rounded up, that one ring link carries in the collective ``op`` on ``members`` ranks."""
        parts = len(self._orders(members)) * (1 if op == "broadcast" else members)
        return -(-payload_bytes * {"all_reduce": 2 * (members - 1), "broadcast": 1}.get(op, members - 1) // parts)

    def _orders(self, members: int) -> IntArray:
        assert len(self.servers) in (0, members), "the algorithm was specialized for a different group size"
        return build_channel_rings(members, self.servers, self.cards)


def _from_root(orders: IntArray, root: int) -> IntArray:
    """Rotate each row of ``orders``, which lists the ranks of one ring in order, to start at rank ``root``."""
    return np.array([np.roll(ranks, -int(np.flatnonzero(ranks == root)[0])) for ranks in orders])


@lru_cache(maxsize=64)
def _edges(members: int, servers: tuple[int, ...], cards: tuple[int, ...], root: int | None) -> Edges:
    orders = build_channel_rings(members, servers, cards)
    if root is None:
        return Edges(orders.ravel(), np.roll(orders, -1, axis=1).ravel())
    chains = _from_root(orders, root)
    return Edges(chains[:, :-1].ravel(), chains[:, 1:].ravel())
