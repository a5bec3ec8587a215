"""Ring plan: every member talks to its neighbour, bandwidth-optimal for long messages."""

from __future__ import annotations

from functools import lru_cache
from operator import ne
from typing import ClassVar

import numpy as np

from simdist.communication.algorithms.base import GroupShape, Plan, check_op, collectives
from simdist.communication.algorithms.channels import rings, shares, slices
from simdist.communication.algorithms.patterns import (
    chain_broadcast,
    pairwise_exchange,
    ring_all_gather,
    ring_reduce_scatter,
    side_by_side,
)
from simdist.communication.algorithms.streaming import Edges, Floats, Stream
from simdist.communication.algorithms.transfers import Column, Phase, cuts


@collectives.register("ring")
class Ring(Plan):
    """Neighbours in a ring, as NCCL runs it: n - 1 rounds of S/n bytes, twice for an all-reduce.

    Sent by member i, with c_j the size of chunk j (S/n if it divides):

    ============== ============================== ====================
    operation      bytes sent by member i         rounds
    ============== ============================== ====================
    reduce_scatter S - c_i                        n - 1
    all_gather     S - c_(i+1)                    n - 1
    all_reduce     2 S - c_i - c_(i+1)            2 (n - 1)
    all_to_all     S - c_i                        n - 1 (pairwise, i to i+k)
    broadcast      S, the last of the chain 0     2 (n - 1)
    ============== ============================== ====================

    The broadcast is a pipelined chain from the root along the ring, in n chunks (NCCL's form): it sends no more than
    the necessary (n - 1) S in all and takes about the time of an all-reduce.

    On servers with several network cards, or whose members are not next to each other, it is :class:`Rings`.
    """

    name: ClassVar[str] = "ring"

    def on(self, group: GroupShape) -> Plan:
        several = len(rings(group.members, group.servers, group.cards)) > 1
        # a ring in order of members would go back and forth between servers that members are dealt out to
        back_and_forth = sum(map(ne, group.servers, group.servers[1:])) >= len(set(group.servers)) > 1
        return Rings(servers=group.servers, cards=group.cards) if several or back_and_forth else Ring()

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = cuts(payload_bytes, members)
        if op == "all_to_all":
            return (pairwise_exchange(payload_bytes, cut),)
        orders = self._orders(members)
        if op == "broadcast":
            pieces = slices(payload_bytes, len(orders), members)
            chains = zip(_from_root(orders, root), pieces, strict=True)
            return (side_by_side([chain_broadcast(who, own) for who, own in chains]),)
        parts = [(who, low[who], high[who]) for who, low, high in zip(orders, *shares(cut, len(orders)), strict=True)]
        scatter = side_by_side([ring_reduce_scatter(*part) for part in parts])
        gather = side_by_side([ring_all_gather(*part) for part in parts])
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if members == 1:
            return (0,)
        cut, orders = cuts(payload_bytes, members), self._orders(members)
        if op == "broadcast":
            sent = np.full(members, payload_bytes)
            np.subtract.at(sent, _from_root(orders, root)[:, -1], np.diff(cuts(payload_bytes, len(orders))))
            return tuple(sent.tolist())
        gather = np.full(members, payload_bytes)
        for who, low, high in zip(orders, *shares(cut, len(orders)), strict=True):
            gather[who] -= np.roll((high - low)[who], -1)
        scatter = payload_bytes - np.diff(cut)
        by_op = {"all_gather": gather, "all_reduce": scatter + gather}
        return tuple(by_op.get(op, scatter).tolist())

    def _orders(self, members: int) -> Column:
        """Return the order of each ring; shape [rings, members]."""
        return np.arange(members)[None]


class Rings(Ring):
    """A ring for each network card of a server, with its share of every chunk.

    What a member sends is as for one ring, where i + 1 is the next member in each of them. So each card of a server
    sends (n - 1)/n S divided by their number, twice for an all-reduce, and servers exchange at the sum of their cards
    (:mod:`simdist.communication.algorithms.channels`). Pieces follow each other (:mod:`simdist.communication.algorithms.streaming`):
    else every round would wait for the slowest kind of link.

    Attributes:
        servers, cards: the server and the network card of each member.
    """

    servers: tuple[int, ...]
    cards: tuple[int, ...]

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op == "all_to_all":
            return None
        hops = (2 if op == "all_reduce" else 1) * (members - 1)
        # a broadcast's chain has to fill: the last of its n pieces sets out when the first has gone around
        again = 1 + (members - 2) / members if op == "broadcast" else 1.0

        def seconds(carrying: float, latency: Floats) -> float:
            return carrying * again + hops * float(latency.mean())

        return Stream(self.edges(op, members, root), self.carried(op, payload_bytes, members), seconds)

    def edges(self, op: str, members: int, root: int) -> Edges:
        """Return the connections of all rings."""
        assert len(self.servers) in (0, members), "a plan for another group"
        return _edges(members, self.servers, self.cards, root if op == "broadcast" else None)

    def carried(self, op: str, payload_bytes: int, members: int) -> int:
        """Return the bytes that each connection carries, rounded up."""
        parts = len(self._orders(members)) * (1 if op == "broadcast" else members)
        return -(-payload_bytes * {"all_reduce": 2 * (members - 1), "broadcast": 1}.get(op, members - 1) // parts)

    def _orders(self, members: int) -> Column:
        assert len(self.servers) in (0, members), "a plan for another group"
        return rings(members, self.servers, self.cards)


def _from_root(orders: Column, root: int) -> Column:
    """Turn each order so that the root comes first."""
    return np.array([np.roll(who, -int(np.flatnonzero(who == root)[0])) for who in orders])


@lru_cache(maxsize=64)
def _edges(members: int, servers: tuple[int, ...], cards: tuple[int, ...], root: int | None) -> Edges:
    orders = rings(members, servers, cards)
    if root is None:
        return Edges(orders.ravel(), np.roll(orders, -1, axis=1).ravel())
    chains = _from_root(orders, root)
    return Edges(chains[:, :-1].ravel(), chains[:, 1:].ravel())
