"""NCCL's cost model, evaluated at the bandwidth and latency of the simulated network.

Follows ``ncclTopoTuneModel`` and ``ncclTopoGetAlgoTime`` in src/graph/tuning.cc of NCCL 2.30.7 (commit 73cf112). NCCL
takes the bandwidth from its channel search; here it comes from ``carrying``, the seconds that the simulated links need
to transfer the bytes. NCCL's constant hop latency includes a short cable, so a hop costs the larger of that constant
and the simulated latency.

Bandwidths are in GB/s and latencies in microseconds. Per-protocol tuples follow NCCL's wire protocols in the order LL,
LL128, Simple.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

import numpy as np

from simdist._src.clock.communication.algorithms.pipelining import Edges, Floats
from simdist._src.clock.communication.algorithms.transfers import BoolArray

#: Servers with NVLink by their GPU, and those without it, from the least to the most capable.
Gpu: TypeAlias = Literal["pcie", "v100", "a100", "h100", "b200"]
Cpu: TypeAlias = Literal["intel", "amd"]

LL, LL128, SIMPLE = range(3)

#: The default bytes in flight per connection (DEFAULT_BUFFSIZE in src/init.cc, divided into NCCL_STEPS slots).
NCCL_BUFFER_BYTES = 4 * 2**20
#: baseLatencies
_BASE = {"tree": (6.8, 14.0, 8.4), "ring": (6.6, 14.0, 8.4), "pat": (8.0, 8.0, 8.0)}
#: hwLatencies
_NVLINK = {"tree": (0.6, 1.25, 4.0), "ring": (0.6, 1.9, 3.4)}
_PCI = {"tree": (1.0, 1.9, 4.0), "ring": (1.0, 2.5, 5.7)}
_NET = {"tree": (5.0, 8.5, 14.0), "ring": (2.7, 4.0, 14.0)}
#: PAT's latency per rank.
_PAT_RANK_LATENCY = 2.8
#: Ratio of measured to modeled hop latency for rings, trees and PAT; one value for all published runs
#: (analysis/fidelity/nccl_tests).
_HOP_CORRECTION = 1.1
#: getNetOverhead
_OVERHEAD: dict[Cpu, float] = {"intel": 1.0, "amd": 2.0}
#: llMaxBws: by GPU model for one server, and by CPU vendor for two and for more servers. Here and below, GPUs on PCIe
#: have the values of compute capability 8.
_LL_ONE: dict[Gpu, float] = {"pcie": 87.7, "v100": 39.0, "a100": 87.7, "h100": 141.0, "b200": 282.0}
_LL_MORE: dict[Cpu, tuple[float, float]] = {"intel": (39.0, 20.4), "amd": (22.5, 19.0)}
#: perChMaxRingLL128Bws, perChMaxTreeLL128Bws, perChMaxTreeBws: per channel, for one, two and more servers
_RING_LL128: dict[Gpu, float] = {"pcie": 20.0, "v100": 20.0, "a100": 20.0, "h100": 36.7, "b200": 40.0}
_TREE_LL128: dict[Gpu, tuple[float, float, float]] = {
    "pcie": (20.0, 20.0, 20.0),
    "v100": (20.0, 20.0, 20.0),
    "a100": (20.0, 20.0, 20.0),
    "h100": (36.7, 36.7, 29.0),
    "b200": (55.6, 31.67, 20.0),
}
_TREE: dict[Gpu, tuple[float, float, float]] = {
    "pcie": (24.0, 23.6, 17.8),
    "v100": (26.5, 18.5, 10.0),
    "a100": (24.0, 23.6, 17.8),
    "h100": (38.7, 41.4, 36.0),
    "b200": (70.0, 42.8, 24.0),
}
#: Fraction of the NVLink bandwidth that NVLS reaches on the GPUs that support it: nvlsEfficiency times the searched
#: bandwidth (eight channels of 40 or 90 GB/s) over the link bandwidth (370.8 or 721.8 GB/s).
NVLS_EFFICIENCY: dict[Gpu, float] = {"h100": 0.85 * 320 / 370.8, "b200": 0.74 * 720 / 721.8}
#: perChMaxNVLSTreeBws for two and more servers
_NVLS_TREE: dict[Gpu, tuple[float, float]] = {"h100": (57.7, 45.5), "b200": (96.0, 80.0)}
#: hwLatencies of NVLS within a server and of NVLS trees between servers
_NVLS_WITHIN, _NVLS_ACROSS = 25.0, 20.9
#: NVLS thread blocks, and the largest piece per block and head, which is halved for four or more servers
#: (src/transport/nvls.cc).
_NVLS_BLOCKS: dict[Gpu, int] = {"h100": 16, "b200": 32}
_NVLS_PIECE = 128 * 1024
#: Cap on pipeline fill time as a fraction of NCCL's estimate, which omits it. Published runs of a few MiB are slower
#: still (analysis/fidelity/nccl_tests).
_MAX_FILL_FRACTION = 0.25
#: treeCorrectionFactor: tree efficiency per protocol for 64 B, 128 B, ..., 256 MB
_TREE_CORRECTION_ROWS = (
    "1 1 1 1 .9 .8 .7 .7 .7 .7 .6 .5 .4 .4 .5 .6 .7 .8 .9 1 1 1 1 1",
    "1 1 1 1 1 .9 .8 .8 .8 .7 .6 .6 .6 .6 .6 .6 .8 .9 .9 .9 .9 1 1 1",
    ".9 .9 .9 .9 .9 .9 .9 .8 .7 .6 .6 .5 .5 .5 .5 .6 .7 .8 .7 .7 .8 .9 .9 .9",
)
_TREE_CORRECTION = tuple(tuple(float(factor) for factor in row.split()) for row in _TREE_CORRECTION_ROWS)
#: Bandwidth factor for trees in which one GPU handles all traffic of a NIC (maxTreePattern, since 2.26.2). It applies
#: only to selection, because published B200 runs that force trees reach the full bandwidth.
_SINGLE_GPU_TREE_FACTOR = 0.85
#: NIC bandwidth at which a channel is duplicated (ncclTopoDupChannels in src/graph/search.cc). NCCL's threshold is 25
#: GB/s, but its search first rounds everything from 24 to just below 28 down to 24.
_DUPLICATION_RATE = 28.0
#: The channels of a group within one server: twice those that the search fits into a GPU's links, after duplication
#: (ncclTopoCompute in src/graph/search.cc, and ncclTopoPostset in src/graph/connect.cc).
SERVER_CHANNELS: dict[Gpu, int] = {"pcie": 2, "v100": 12, "a100": 24, "h100": 24, "b200": 32}


class NcclCostModel(NamedTuple):
    """NCCL's cost model for one process group.

    Attributes:
        members, servers: number of ranks and of servers.
        channels: number of rings or tree pairs, equal to the NICs used per server.
        gpu, cpu: GPU model and CPU vendor.
    """

    members: int
    servers: int
    channels: int
    gpu: Gpu
    cpu: Cpu = "intel"

    @property
    def _table_index(self) -> int:
        return min(self.servers, 3) - 1

    @property
    def _within(self) -> dict[str, tuple[float, float, float]]:
        """The hop latencies within a server."""
        return _PCI if self.gpu == "pcie" else _NVLINK

    def count_channels(self, rate: float) -> int:
        """Return the channel count after NCCL duplicates fast channels, given a server's total NIC rate in GB/s."""
        fast = rate / self.channels >= _DUPLICATION_RATE and not (self.gpu in ("h100", "b200") and self.channels > 4)
        return self.channels * (2 if fast else 1)

    def ring_seconds(self, op: str, protocol: int, payload_bytes: int, carrying: float, hops: HopLatencies) -> float:
        """Return a ring collective's duration, given the seconds ``carrying`` that the links need for its bytes."""
        rounds = 2 if op == "all_reduce" else 1
        steps, between = rounds * (self.members - 1), rounds * (self.servers - 1)
        total = payload_bytes * (1 if op == "broadcast" else steps / self.members) / 1e9
        seconds = carrying
        if protocol == LL:
            seconds = max(2 * carrying, total / self._max_ll_rate)
        elif protocol == LL128:
            max_rate = self._channels_at(total, carrying) * _RING_LL128[self.gpu]
            seconds = max(carrying / 0.92, total / max_rate)
        within = self._within["ring"][protocol]
        if self.servers > 1:
            within = max(within, _OVERHEAD[self.cpu] * (3 if protocol == SIMPLE else 1))
        across = _NET["tree" if self.servers == self.members else "ring"][protocol]
        # NCCL corrects for a measured latency plateau. The correction does not apply to propagation delay.
        on_plateau = protocol == SIMPLE and self.servers > 1 and op == "all_reduce"
        on_plateau = on_plateau and payload_bytes // (self.channels * self.members) >= 64
        plateau = (1.9 if self.gpu == "v100" else 1.4) if on_plateau else 1.0
        latency = (steps - between) * hops.intra_server_hop(plateau * _HOP_CORRECTION * within)
        latency += (
            between * hops.inter_server_hop(plateau * _HOP_CORRECTION * across) + plateau * _BASE["ring"][protocol]
        )
        return seconds + latency * 1e-6

    @property
    def _single_gpu_tree(self) -> bool:
        """Whether trees enter and leave a server through the same GPU.

        This holds with one GPU per server, and on H100 and later with one NIC per GPU. Sources: src/graph/search.cc,
        and NCCL's logs for 1, 2, 4 and 8 GPUs per server (as tabulated in Meta's autoparallel project).
        """
        nic_per_gpu = self.servers > 1 and self.channels * self.servers == self.members
        return nic_per_gpu and (self.servers == self.members or self.gpu in ("h100", "b200"))

    def tree_seconds(
        self, protocol: int, payload_bytes: int, carrying: float, hops: HopLatencies, *, choosing: bool
    ) -> float:
        """Return the duration of a tree all-reduce or, if ``choosing``, the estimate that NCCL uses for selection."""
        total = 2 * payload_bytes / 1e9
        # With two servers, half of the total crosses in each direction.
        channels = self._channels_at(total / 2 if self.servers == 2 else total, carrying)
        seconds = max(carrying / 0.92, total / (channels * _TREE[self.gpu][self._table_index]))
        if protocol == LL:
            seconds = max(3.8 * seconds, total / self._max_ll_rate)
        elif protocol == LL128:
            max_rate = channels * _TREE_LL128[self.gpu][self._table_index]
            seconds = max(seconds * (9 / 7 if self.servers == 1 else 128 / 120), total / max_rate)
        size = (payload_bytes >> 6).bit_length() - 1
        if 0 <= size < 23:
            seconds /= _TREE_CORRECTION[protocol][size]
        if choosing and self._single_gpu_tree:
            seconds /= _SINGLE_GPU_TREE_FACTOR
        depth = self.servers.bit_length() - 1
        hop = hops.intra_server_hop(_HOP_CORRECTION * self._within["tree"][protocol])
        within = (self.members // self.servers - 1) * hop
        latency = _BASE["tree"][protocol] + 2 * (
            within + depth * hops.inter_server_hop(_HOP_CORRECTION * _NET["tree"][protocol], depth)
        )
        return seconds + latency * 1e-6

    def pat_seconds(self, carrying: float, hops: HopLatencies) -> float:
        """Return the seconds of an all-gather or reduce-scatter by parallel aggregated trees (one rank per server)."""
        depth = self.servers.bit_length() - 1
        latency = (
            _BASE["pat"][SIMPLE]
            + depth * hops.inter_server_hop(_HOP_CORRECTION * _NET["tree"][SIMPLE] / 3.5, depth)
            + self.members * _PAT_RANK_LATENCY
        )
        return carrying / 0.75 + latency * 1e-6

    def all_to_all_seconds(self, carrying: float, hops: HopLatencies) -> float:
        """Return the duration of an all-to-all, which NCCL does not model: transfer, one hop and a per-rank cost."""
        hop = (
            hops.inter_server_hop(_HOP_CORRECTION * _NET["ring"][SIMPLE], 1)
            if self.servers > 1
            else hops.intra_server_hop(self._within["ring"][SIMPLE])
        )
        return carrying + (_BASE["ring"][SIMPLE] + hop + self.members * _PAT_RANK_LATENCY) * 1e-6

    @property
    def nvls_units(self) -> int:
        """The load of an NVLink SHARP all-reduce on each GPU's NVLink, in units of payload / (2 x GPUs per server)."""
        efficiency = 2 * NVLS_EFFICIENCY[self.gpu] * (self.channels - 1) / self.channels
        return max(1, round(2 * self.channels * 2 * (self.members - 1) / self.members / efficiency))

    def nvls_seconds(self, payload_bytes: int, carrying: float, hops: HopLatencies) -> float:
        """Return the seconds of an NVLink SHARP (in-switch) all-reduce, including the trees between servers."""
        depth = self.servers.bit_length() - 1
        latency, min_seconds = hops.intra_server_hop(_NVLS_WITHIN), 0.0
        if self.servers > 1:
            max_rate = self.channels * _NVLS_TREE[self.gpu][self.servers > 2]
            min_seconds = payload_bytes / 1e9 * 2 * (self.members - 1) / self.members / max_rate
            latency += 2 * depth * hops.inter_server_hop(_NVLS_ACROSS, depth)
        seconds = max(carrying, min_seconds)
        modeled = seconds + latency * 1e-6
        in_flight = min(payload_bytes, self._nvls_bytes_in_flight(payload_bytes))
        # Pipeline stages: through the NVLink switch, or up and down the trees.
        stages = max(1, 2 * depth)
        fill_seconds = stages * seconds * in_flight / payload_bytes if payload_bytes else 0.0
        return modeled + min(fill_seconds, _MAX_FILL_FRACTION * modeled)

    def _nvls_bytes_in_flight(self, payload_bytes: int) -> int:
        """Return the bytes in flight in an NVLink SHARP all-reduce: one piece per thread block of each local GPU.

        Follows ``calcCollChunking`` in NCCL's src/enqueue.cc.
        """
        at_once = _NVLS_BLOCKS[self.gpu] * self.channels
        piece = _NVLS_PIECE // (2 if self.servers >= 4 else 1)
        rules = ((64, 2**16), (8, 2**15), (2, 2**14)) if self.servers == 1 else ((4, 2**16), (1, 2**15))
        for rounds, smaller in rules:
            if payload_bytes < rounds * at_once * piece:
                piece = min(piece, smaller)
        return at_once * piece

    @property
    def _max_ll_rate(self) -> float:
        return _LL_ONE[self.gpu] if self.servers == 1 else _LL_MORE[self.cpu][self.servers > 2]

    def _channels_at(self, total: float, carrying: float) -> int:
        # Within one server, the links have enough channels that the per-channel limit never applies.
        if self.servers == 1:
            return 64
        return self.count_channels(total / carrying) if carrying else self.channels


class HopLatencies(NamedTuple):
    """Mean hop latencies within and between servers, and the slowest if the latter differ, in microseconds."""

    intra_server: float
    inter_server: float
    slowest: float = 0.0

    @classmethod
    def from_edges(
        cls, latency: Floats, crossing: BoolArray, *, known: bool, tree: Edges | None = None
    ) -> HopLatencies:
        """Average the connections' latencies (seconds) separately within servers and, where ``crossing``, between.

        A mean is zero if there are no such connections. Both are zero if ``known`` is false, as during NCCL's algorithm
        selection, which ignores the network's latency. The sorted edges of a ``tree`` are crossed in both directions.
        """
        if not known:
            return cls(0.0, 0.0)
        across = latency[crossing]
        hops = cls(*(float(x.sum()) / x.size * 1e6 if x.size else 0.0 for x in (latency[~crossing], across)))
        if not across.size or across.min() == across.max():
            return hops
        back = across if tree is None else across[np.lexsort((tree.source[crossing], tree.target[crossing]))]
        return hops._replace(slowest=float((across + back).max()) / 2 * 1e6)

    def intra_server_hop(self, least: float) -> float:
        """Return the intra-server hop latency in microseconds, but no less than ``least``."""
        return max(self.intra_server, least)

    def inter_server_hop(self, least: float, depth: int = 0) -> float:
        """Return microseconds per inter-server hop: at least ``least``, and ``depth`` hops cover the slowest edge."""
        return max(self.inter_server, least, self.slowest / depth if depth else 0.0)
