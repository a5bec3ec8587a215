"""What NCCL says of its own speed: the cost model by which it chooses, at the rate and latency of the network at hand.

NCCL 2.30.7 (commit 73cf112): ``ncclTopoTuneModel`` and ``ncclTopoGetAlgoTime`` of src/graph/tuning.cc. Its rate is that
of the search for channels; here it is how long the links need for the bytes. Its latency of a network hop is a constant
that a short wire is part of; a longer wire counts in full. Rates are GB/s, latencies microseconds, protocols LL, LL128,
Simple.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

import numpy as np

from simdist.communication.algorithms.streaming import Floats
from simdist.communication.algorithms.transfers import Flags

Gpu: TypeAlias = Literal["v100", "a100", "h100", "b200"]
Cpu: TypeAlias = Literal["intel", "amd"]

LL, LL128, SIMPLE = range(3)

#: bytes that a connection has under way at most: its buffer (DEFAULT_BUFFSIZE of src/init.cc, in NCCL_STEPS slots)
BUFFER = 4 * 2**20
#: baseLatencies
_BASE = {"tree": (6.8, 14.0, 8.4), "ring": (6.6, 14.0, 8.4), "pat": (8.0, 8.0, 8.0)}
#: hwLatencies
_NVLINK = {"tree": (0.6, 1.25, 4.0), "ring": (0.6, 1.9, 3.4)}
_NET = {"tree": (5.0, 8.5, 14.0), "ring": (2.7, 4.0, 14.0)}
#: the part of PAT's latency that is linear in the ranks
_RANK = 2.8
#: how much longer hops of rings, trees and PAT take than NCCL reckons: one number for all published runs
#: (analysis/fidelity/nccl_tests)
_SEEN = 1.1
#: getNetOverhead
_OVERHEAD: dict[Cpu, float] = {"intel": 1.0, "amd": 2.0}
#: llMaxBws: one server by its GPUs; two servers and more by their processors
_LL_ONE: dict[Gpu, float] = {"v100": 39.0, "a100": 87.7, "h100": 141.0, "b200": 282.0}
_LL_MORE: dict[Cpu, tuple[float, float]] = {"intel": (39.0, 20.4), "amd": (22.5, 19.0)}
#: perChMaxRingLL128Bws, perChMaxTreeLL128Bws, perChMaxTreeBws: of a channel, for one, two and more servers
_RING_LL128: dict[Gpu, float] = {"v100": 20.0, "a100": 20.0, "h100": 36.7, "b200": 40.0}
_TREE_LL128: dict[Gpu, tuple[float, float, float]] = {
    "v100": (20.0, 20.0, 20.0),
    "a100": (20.0, 20.0, 20.0),
    "h100": (36.7, 36.7, 29.0),
    "b200": (55.6, 31.67, 20.0),
}
_TREE: dict[Gpu, tuple[float, float, float]] = {
    "v100": (26.5, 18.5, 10.0),
    "a100": (24.0, 23.6, 17.8),
    "h100": (38.7, 41.4, 36.0),
    "b200": (70.0, 42.8, 24.0),
}
#: GPUs whose switches can sum, and what NVLS has of their NVLink: nvlsEfficiency of the rate that the search finds
#: (eight channels of 40 GB/s of 370.8; of 90 of 721.8)
NVLS: dict[Gpu, float] = {"h100": 0.85 * 320 / 370.8, "b200": 0.74 * 720 / 721.8}
#: perChMaxNVLSTreeBws for two and more servers
_NVLS_TREE: dict[Gpu, tuple[float, float]] = {"h100": (57.7, 45.5), "b200": (96.0, 80.0)}
#: hwLatencies of NVLS within a server, and of its trees between them
_NVLS_WITHIN, _NVLS_ACROSS = 25.0, 20.9
#: thread blocks that work for NVLS, and the largest piece that each of them has for a head, from four servers on half
#: of it (src/transport/nvls.cc)
_NVLS_BLOCKS: dict[Gpu, int] = {"h100": 16, "b200": 32}
_NVLS_PIECE = 128 * 1024
#: what a pipeline that has to fill may add to NCCL's model, which leaves it out: prices are held to a quarter of that
#: model, though published runs of a few MiB take longer still (analysis/fidelity/nccl_tests)
_FILLING = 0.25
#: what the tree reaches of its model, per protocol for 64 B, 128 B, ... to 256 MB (treeCorrectionFactor)
_TREE_REACHES = (
    "1 1 1 1 .9 .8 .7 .7 .7 .7 .6 .5 .4 .4 .5 .6 .7 .8 .9 1 1 1 1 1",
    "1 1 1 1 1 .9 .8 .8 .8 .7 .6 .6 .6 .6 .6 .6 .8 .9 .9 .9 .9 1 1 1",
    ".9 .9 .9 .9 .9 .9 .9 .8 .7 .6 .6 .5 .5 .5 .5 .6 .7 .8 .7 .7 .8 .9 .9 .9",
)
_TREE_CORRECTION = tuple(tuple(float(factor) for factor in row.split()) for row in _TREE_REACHES)
#: what NCCL gives trees of their rate when it chooses, where all traffic of a card is one GPU's (maxTreePattern, since
#: 2.26.2). Their time has the whole rate: published runs of B200 that force trees reach it
_ONE_GPU = 0.85
#: rates of a card from which on its channel is split in two (src/graph/search.cc, ncclTopoDupChannels): 25 GB/s, but
#: after the search has taken the next lower of its steps, which is 24 up to just below 28
_SPLIT = 28.0


class Servers(NamedTuple):
    """A group as NCCL sees it.

    Attributes:
        members, servers: how many there are.
        channels: rings or pairs of trees: network cards that a server uses.
        gpu, cpu: kind of the GPUs and of the processors.
    """

    members: int
    servers: int
    channels: int
    gpu: Gpu
    cpu: Cpu = "intel"

    @property
    def _row(self) -> int:
        return min(self.servers, 3) - 1

    def split(self, rate: float) -> int:
        """Return the channels that NCCL has for cards of a rate together."""
        fast = rate / self.channels >= _SPLIT and not (self.gpu in ("h100", "b200") and self.channels > 4)
        return self.channels * (2 if fast else 1)

    def ring_seconds(self, op: str, protocol: int, payload_bytes: int, carrying: float, hops: Hops) -> float:
        """Return the time of a ring whose connections need ``carrying`` seconds for their bytes."""
        rounds = 2 if op == "all_reduce" else 1
        steps, between = rounds * (self.members - 1), rounds * (self.servers - 1)
        total = payload_bytes * (1 if op == "broadcast" else steps / self.members) / 1e9
        seconds = carrying
        if protocol == LL:
            seconds = max(2 * carrying, total / self._most_ll)
        elif protocol == LL128:
            most = self._channels_at(total, carrying) * _RING_LL128[self.gpu]
            seconds = max(carrying / 0.92, total / most)
        within = _NVLINK["ring"][protocol]
        if self.servers > 1:
            within = max(within, _OVERHEAD[self.cpu] * (3 if protocol == SIMPLE else 1))
        across = _NET["tree" if self.servers == self.members else "ring"][protocol]
        # NCCL's own correction, for a plateau in what it measured; long wires know of none
        reached = protocol == SIMPLE and self.servers > 1 and op == "all_reduce"
        reached = reached and payload_bytes // (self.channels * self.members) >= 64
        plateau = (1.9 if self.gpu == "v100" else 1.4) if reached else 1.0
        latency = (steps - between) * hops.within(plateau * _SEEN * within)
        latency += between * hops.across(plateau * _SEEN * across) + plateau * _BASE["ring"][protocol]
        return seconds + latency * 1e-6

    @property
    def _one_gpu(self) -> bool:
        """Whether trees enter and leave a server at the same GPU: from H100 on where each has a card, or if alone.

        So src/graph/search.cc, and what NCCL logged with 1, 2, 4 and 8 GPUs of such servers (autoparallel's table).
        """
        own = self.servers > 1 and self.channels * self.servers == self.members
        return own and (self.servers == self.members or self.gpu in ("h100", "b200"))

    def tree_seconds(self, protocol: int, payload_bytes: int, carrying: float, hops: Hops, *, choosing: bool) -> float:
        """Return the time of an all-reduce up and down the trees, or what NCCL thinks of it when it chooses."""
        total = 2 * payload_bytes / 1e9
        # between two servers half of that crosses each way
        channels = self._channels_at(total / 2 if self.servers == 2 else total, carrying)
        seconds = max(carrying / 0.92, total / (channels * _TREE[self.gpu][self._row]))
        if protocol == LL:
            seconds = max(3.8 * seconds, total / self._most_ll)
        elif protocol == LL128:
            most = channels * _TREE_LL128[self.gpu][self._row]
            seconds = max(seconds * (9 / 7 if self.servers == 1 else 128 / 120), total / most)
        size = (payload_bytes >> 6).bit_length() - 1
        if 0 <= size < 23:
            seconds /= _TREE_CORRECTION[protocol][size]
        if choosing and self._one_gpu:
            seconds /= _ONE_GPU
        depth = self.servers.bit_length() - 1
        within = (self.members // self.servers - 1) * hops.within(_SEEN * _NVLINK["tree"][protocol])
        latency = _BASE["tree"][protocol] + 2 * (within + depth * hops.across(_SEEN * _NET["tree"][protocol]))
        return seconds + latency * 1e-6

    def pat_seconds(self, carrying: float, hops: Hops) -> float:
        """Return the time of PAT, for a server for each member."""
        depth = self.servers.bit_length() - 1
        latency = _BASE["pat"][SIMPLE] + depth * hops.across(_SEEN * _NET["tree"][SIMPLE] / 3.5) + self.members * _RANK
        return carrying / 0.75 + latency * 1e-6

    def sends_seconds(self, carrying: float, hops: Hops) -> float:
        """Return the time of an all-to-all, for which NCCL has no model: one hop, and what one more rank costs PAT."""
        hop = hops.across(_SEEN * _NET["ring"][SIMPLE]) if self.servers > 1 else hops.within(_NVLINK["ring"][SIMPLE])
        return carrying + (_BASE["ring"][SIMPLE] + hop + self.members * _RANK) * 1e-6

    @property
    def nvls_units(self) -> int:
        """How many halves of a head's share go over each GPU's link to its switch in the time that NVLS takes there."""
        reached = 2 * NVLS[self.gpu] * (self.channels - 1) / self.channels
        return max(1, round(2 * self.channels * 2 * (self.members - 1) / self.members / reached))

    def nvls_seconds(self, payload_bytes: int, carrying: float, hops: Hops) -> float:
        """Return the time of an all-reduce by the switches, and by trees between servers."""
        latency, least = hops.within(_NVLS_WITHIN), 0.0
        if self.servers > 1:
            most = self.channels * _NVLS_TREE[self.gpu][self.servers > 2]
            least = payload_bytes / 1e9 * 2 * (self.members - 1) / self.members / most
            latency += 2 * (self.servers.bit_length() - 1) * hops.across(_NVLS_ACROSS)
        seconds = max(carrying, least)
        known = seconds + latency * 1e-6
        under_way = min(payload_bytes, self._nvls_under_way(payload_bytes))
        # into the switches and out of them again, or up and down the trees
        stages = max(1, 2 * (self.servers.bit_length() - 1))
        filling = stages * seconds * under_way / payload_bytes if payload_bytes else 0.0
        return known + min(filling, _FILLING * known)

    def _nvls_under_way(self, payload_bytes: int) -> int:
        """Return the bytes of one piece for each head in each thread block (calcCollChunking in src/enqueue.cc)."""
        at_once = _NVLS_BLOCKS[self.gpu] * self.channels
        piece = _NVLS_PIECE // (2 if self.servers >= 4 else 1)
        rules = ((64, 2**16), (8, 2**15), (2, 2**14)) if self.servers == 1 else ((4, 2**16), (1, 2**15))
        for rounds, smaller in rules:
            if payload_bytes < rounds * at_once * piece:
                piece = min(piece, smaller)
        return at_once * piece

    @property
    def _most_ll(self) -> float:
        return _LL_ONE[self.gpu] if self.servers == 1 else _LL_MORE[self.cpu][self.servers > 2]

    def _channels_at(self, total: float, carrying: float) -> int:
        # within a server there are as many as NVLink has room for, so that none is at its limit
        if self.servers == 1:
            return 64
        return self.split(total / carrying) if carrying else self.channels


class Hops(NamedTuple):
    """Mean latencies of the connections at hand, in microseconds: within servers and between them."""

    inside: float
    between: float

    @classmethod
    def of(cls, latency: Floats, crossing: Flags, *, known: bool) -> Hops:
        """Take the means of each kind; zero where NCCL does not know the network's latency, or there is no such hop."""
        if not known:
            return cls(0.0, 0.0)
        kinds = (latency[~crossing], latency[crossing])
        return cls(*(float(np.mean(own)) * 1e6 if own.size else 0.0 for own in kinds))

    def within(self, least: float) -> float:
        """Return the microseconds of a hop within a server, which takes NCCL some at least."""
        return max(self.inside, least)

    def across(self, least: float) -> float:
        """Return the microseconds of a hop from server to server, which takes NCCL some at least."""
        return max(self.between, least)
