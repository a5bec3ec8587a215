"""Profile ``nccl``: rings, trees or PAT on all cards of a server, chosen and priced by NCCL's own cost model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import ClassVar, Literal

import numpy as np

from simdist.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist.communication.algorithms.bruck import Bruck
from simdist.communication.algorithms.channels import rings
from simdist.communication.algorithms.direct import Direct
from simdist.communication.algorithms.double_binary_tree import DoubleBinaryTree
from simdist.communication.algorithms.nccl_model import BUFFER, LL, LL128, NVLS, SIMPLE, Cpu, Gpu, Hops, Servers
from simdist.communication.algorithms.nvls import Nvls
from simdist.communication.algorithms.patterns import tree_depth
from simdist.communication.algorithms.ring import Ring, Rings
from simdist.communication.algorithms.streaming import Edges, Floats, Stream
from simdist.communication.algorithms.transfers import Flags
from simdist.compat.keys import NcclAliases

#: partners of each member that an all-to-all is priced by, and what spreads them
_SHIFTS, _GOLDEN = 63, (5**0.5 - 1) / 2
PROTOCOLS = {"simple": (SIMPLE,), "ll128": (LL128,), "ll": (LL,)}


@collectives.register("nccl")
class Nccl(Collectives, NcclAliases):
    """What NCCL does, by its own model of latency and bandwidth (:mod:`simdist.communication.algorithms.nccl_model`).

    ============== ======================================================================================
    all_reduce     ``ring``, ``double_binary_tree`` or, on H100 and later, ``nvls``: whichever the model has fastest
    all_gather     ``ring``; with one worker per server, where the model prefers PAT: ``bruck``
    reduce_scatter the same
    all_to_all     ``direct``: sends and receives in one group (src/enqueue.cc)
    broadcast      ``ring``, a pipelined chain
    ============== ======================================================================================

    A collective takes the time that this model gives it at the rate and latency of the simulated network. It chooses as
    NCCL does: by the rate of the network, but without knowing how long its wires are. PAT (from 2.23) has the bytes of
    ``bruck``. Two things are not in that model: pieces of ``nvls`` have to fill their way, for which it takes up to a
    quarter longer; an all-to-all takes one hop, and for each member what that costs PAT. Left out: sums in the
    network's switches (CollNet, SHARP), what a network's plugin says of its latency, copy engines.

    Attributes:
        gpu: whose limits hold for a channel: v100, a100, h100 or b200.
        cpu: whose processors feed the network: intel or amd.
        algorithm: ``ring``, ``tree`` or ``nvls`` for all all-reduces, as NCCL_ALGO says; any: NCCL's choice.
        protocol: ``simple``, ``ll128`` or ``ll`` for all rings and trees, as NCCL_PROTO says; any: NCCL's choice.
        nvls: whether switches may sum (NCCL_NVLS_ENABLE).
    """

    name: ClassVar[str] = "nccl"

    gpu: Gpu = "h100"
    cpu: Cpu = "intel"
    algorithm: Literal["any", "ring", "tree", "nvls"] = "any"
    protocol: Literal["any", "simple", "ll128", "ll"] = "any"
    nvls: bool = True

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        check_op(op)
        if group.members == 1:
            return Ring()
        if op == "all_to_all":
            return NcclSends(servers=group.servers, cards=group.cards, gpu=self.gpu)
        servers, cards, gpu, cpu = group.servers, group.cards, self.gpu, self.cpu
        protocols = PROTOCOLS.get(self.protocol, (SIMPLE, LL128, LL))
        rings = [NcclRing(servers=servers, cards=cards, protocol=one, gpu=gpu, cpu=cpu) for one in protocols]
        found: dict[str, Sequence[Plan]] = {"ring": rings}
        if op == "all_reduce":
            found["tree"] = [NcclTree(homes=servers, cards=cards, protocol=one, gpu=gpu, cpu=cpu) for one in protocols]
            if self.nvls and gpu in NVLS and _alike(servers, cards):
                found["nvls"] = [Nvls(servers=servers, gpu=gpu)]
        elif op != "broadcast" and not servers and SIMPLE in protocols:
            found["pat"] = [NcclPat(gpu=gpu)]
        forced = found.get(self.algorithm) if op == "all_reduce" else None
        plans = [plan for own in ([forced] if forced else found.values()) for plan in own]
        cost = [seconds(plan.model_copy(update={"far": False})) for plan in plans]
        return plans[cost.index(min(cost))]


class NcclRing(Rings):
    """NCCL's rings.

    Attributes:
        protocol: 0 to 2: LL, LL128, Simple.
        gpu, cpu: as the profile's.
        far: whether the latency of the network counts: it does for the time, not for NCCL's choice.
    """

    protocol: int
    gpu: Gpu
    cpu: Cpu = "intel"
    far: bool = True

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op == "all_to_all":
            return None
        edges, group = self.edges(op, members, root), _servers(members, self.servers, self.cards, self.gpu, self.cpu)

        def seconds(carrying: float, latency: Floats) -> float:
            hops = Hops.of(latency, _crossing(edges, self.servers), known=self.far)
            return group.ring_seconds(op, self.protocol, payload_bytes, carrying, hops)

        # each ring that the search finds is there twice (src/graph/connect.cc)
        return Stream(edges, self.carried(op, payload_bytes, members), seconds, BUFFER, 2, not self.far)


class NcclTree(DoubleBinaryTree):
    """NCCL's trees, which it has for all-reduces: chains within servers. Attributes as of :class:`NcclRing`."""

    protocol: int
    gpu: Gpu
    cpu: Cpu = "intel"
    far: bool = True

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        found = super().stream(op, payload_bytes, members, root)
        if found is None or op != "all_reduce":
            return found
        edges, group = found.edges, _servers(members, self.homes, self.cards, self.gpu, self.cpu)

        def seconds(carrying: float, latency: Floats) -> float:
            hops = Hops.of(latency, _crossing(edges, self.homes), known=self.far)
            return group.tree_seconds(self.protocol, payload_bytes, carrying, hops, choosing=not self.far)

        return found._replace(seconds=seconds, window=BUFFER, as_known=not self.far)


class NcclPat(Bruck):
    """NCCL's parallel aggregated trees: bytes and partners of ``bruck``, as if each partner got equally much."""

    gpu: Gpu
    far: bool = True

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op not in ("all_gather", "reduce_scatter"):
            return None
        edges, group = _partners(members, up=op == "reduce_scatter"), Servers(members, members, 1, self.gpu)

        def seconds(carrying: float, latency: Floats) -> float:
            return group.pat_seconds(carrying, Hops.of(latency, _crossing(edges, ()), known=self.far))

        size = -(-payload_bytes * (members - 1) // (members * tree_depth(members)))
        return Stream(edges, size, seconds, BUFFER, 2, not self.far)


class NcclSends(Direct):
    """NCCL's sends and receives in one group: everybody to everybody at once. Attributes as of :class:`NcclRing`."""

    servers: tuple[int, ...]
    cards: tuple[int, ...]
    gpu: Gpu

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op != "all_to_all":
            return None
        shifts = _shifts(members)
        edges, group = _shifted(members, shifts), _servers(members, self.servers, self.cards, self.gpu)

        def seconds(carrying: float, latency: Floats) -> float:
            return group.sends_seconds(carrying, Hops.of(latency, _crossing(edges, self.servers), known=True))

        return Stream(edges, -(-payload_bytes * (members - 1) // (members * len(shifts))), seconds, BUFFER)


def _alike(servers: tuple[int, ...], cards: tuple[int, ...]) -> bool:
    """Whether all servers have equally many members, each with its own card, if there are several servers."""
    sizes = Counter(servers)
    return len(set(sizes.values())) == 1 and (len(sizes) == 1 or len(set(cards)) * len(sizes) == len(servers))


@lru_cache(maxsize=64)
def _servers(members: int, servers: tuple[int, ...], cards: tuple[int, ...], gpu: Gpu, cpu: Cpu = "intel") -> Servers:
    return Servers(members, len(set(servers)) or members, len(rings(members, servers, cards)), gpu, cpu)


@lru_cache(maxsize=64)
def _crossing(edges: Edges, servers: tuple[int, ...]) -> Flags:
    """Return which connections lead from server to server."""
    if not servers:  # each member has its own
        return np.ones(len(edges.source), dtype=bool)
    home = np.array(servers)
    crossing: Flags = home[edges.source] != home[edges.target]
    return crossing


def _shifts(members: int) -> tuple[int, ...]:
    """Return how far apart the partners are that stand for all.

    Everybody to everybody is a message from each member to the one k places on, for each k: 16 million for 4,096
    members. Of more than 64 members a sample of all k says what links carry, within 2 %, and exactly on a star: spread
    evenly, but by no common step, as that may lead to one rail only.
    """
    if members <= _SHIFTS + 1:
        return tuple(range(1, members))
    parts = [(place + place * _GOLDEN % 1) / _SHIFTS for place in range(_SHIFTS)]
    return tuple(1 + int(part * (members - 1)) for part in parts)


@lru_cache(maxsize=64)
def _shifted(members: int, shifts: tuple[int, ...]) -> Edges:
    source, shift = (grid.ravel() for grid in np.meshgrid(np.arange(members), np.array(shifts), indexing="ij"))
    return Edges(source, (source + shift) % members)


@lru_cache(maxsize=64)
def _partners(members: int, *, up: bool) -> Edges:
    reach = 1 << np.arange(tree_depth(members))
    source, distance = (grid.ravel() for grid in np.meshgrid(np.arange(members), reach, indexing="ij"))
    return Edges(source, (source + (distance if up else -distance)) % members)
