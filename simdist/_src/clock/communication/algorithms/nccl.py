"""``network.collectives=nccl``: NCCL's collective algorithms, selected and timed with NCCL's own cost model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, ClassVar, Literal

import numpy as np

from simdist._src.base.settings.units import Bytes
from simdist._src.clock.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.bruck import Bruck
from simdist._src.clock.communication.algorithms.channels import build_channel_rings
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.double_binary_tree import DoubleBinaryTree
from simdist._src.clock.communication.algorithms.nccl_model import (
    LL,
    LL128,
    NCCL_BUFFER_BYTES,
    NVLS_EFFICIENCY,
    SERVER_CHANNELS,
    SIMPLE,
    Cpu,
    Gpu,
    HopLatencies,
    NcclCostModel,
)
from simdist._src.clock.communication.algorithms.nvls import Nvls
from simdist._src.clock.communication.algorithms.owners import OwnerCalls, OwnerExchange
from simdist._src.clock.communication.algorithms.patterns import tree_depth
from simdist._src.clock.communication.algorithms.pipelining import Edges, Floats, Stream
from simdist._src.clock.communication.algorithms.ring import MultiChannelRing, Ring
from simdist._src.clock.communication.algorithms.transfers import BoolArray
from simdist._src.worker.program.transfer_labels import OWNER_OPS

#: Number of peers per rank sampled to time an all-to-all, and the golden-ratio increment that spreads them.
_MAX_OFFSETS, _GOLDEN = 63, (5**0.5 - 1) / 2
PROTOCOLS = {"simple": (SIMPLE,), "ll128": (LL128,), "ll": (LL,)}
#: The servers of collectives that are timed without a GPU.
DEFAULT_GPU: Gpu = "h100"


@collectives.register("nccl")
class Nccl(Collectives, OwnerCalls):
    """NCCL's algorithm selection and timing, based on NCCL's own latency and bandwidth model.

    ============== ======================================================================================
    all_reduce     the fastest of ``ring``, ``double_binary_tree`` and, on H100 and later, ``nvls``
    all_gather     ``ring``, or PAT (``bruck``) if there is one worker per server and PAT is faster
    reduce_scatter same as all_gather
    all_to_all     ``direct``: grouped sends and receives (src/enqueue.cc)
    broadcast      ``ring``, as a pipelined chain
    with owners    ``direct``, or ``ring``: a reduce or a broadcast for each owner, in turn
    ============== ======================================================================================

    Durations come from :mod:`simdist._src.clock.communication.algorithms.nccl_model`, evaluated at the simulated
    network's bandwidth and latency. As in NCCL, selection uses the bandwidth but ignores propagation delay. PAT
    (parallel aggregated trees, NCCL 2.23 and later) sends the same bytes as ``bruck``. ``nvls`` reduces inside the
    NVLink switches.

    Two terms are added to NCCL's model: pipeline fill makes ``nvls`` up to 25% slower, and an all-to-all costs one hop
    plus PAT's per-rank latency. In-network reduction (CollNet, SHARP), latencies reported by network plugins, and copy
    engines are not modeled.

    Attributes:
        gpu: the kind of server: v100, a100, h100 or b200 with NVLink, or ``pcie``, which has no LL128 and longer hops.
            Null uses that of ``compute.device``, or of the least capable among several devices.
        cpu: CPU vendor, which sets the host-side network overhead: intel or amd.
        algorithm: forces ``ring``, ``tree`` or ``nvls`` for all-reduces, like NCCL_ALGO; ``any`` selects as NCCL does.
        protocol: forces ``simple``, ``ll128`` or ``ll`` for rings and trees, like NCCL_PROTO; ``any`` selects as NCCL
            does.
        nvls: whether NVLink switches may perform reductions (NCCL_NVLS_ENABLE).
        buffer: bytes in flight per connection (NCCL_BUFFSIZE). Like ``network.window``, it caps what a long link
            carries per round trip, so raise both.
    """

    name: ClassVar[str] = "nccl"

    gpu: Gpu | None = None
    cpu: Cpu = "intel"
    algorithm: Literal["any", "ring", "tree", "nvls"] = "any"
    protocol: Literal["any", "simple", "ll128", "ll"] = "any"
    nvls: bool = True
    buffer: Bytes = NCCL_BUFFER_BYTES

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        plans = self.list_candidates(op, group)
        if len(plans) == 1:
            return plans[0]
        cost = [seconds(plan.model_copy(update={"far": False})) for plan in plans]
        return plans[cost.index(min(cost))]

    def choose_for_owners(self, op: str, group: GroupShape, seconds: Callable[[Plan], float]) -> Plan:
        even, _ = OWNER_OPS[op]
        if even == "all_to_all":
            return OwnerExchange(even=Direct())
        rings = self.list_candidates("broadcast", group)
        cost = [seconds(NcclRooted(even=ring.model_copy(update={"far": False}))) for ring in rings]
        return NcclRooted(even=rings[cost.index(min(cost))])

    def list_candidates(self, op: str, group: GroupShape) -> list[Plan]:
        """Return the algorithms among which :meth:`choose` picks the first with the lowest estimate."""
        check_op(op)
        if group.members == 1:
            return [Ring()]
        servers = group.servers
        cards = group.cards
        gpu = self.gpu or DEFAULT_GPU
        if op == "all_to_all":
            return [NcclAllToAll(servers=servers, cards=cards, gpu=gpu, buffer=self.buffer)]
        shared: dict[str, Any] = {"cards": cards, "gpu": gpu, "cpu": self.cpu, "buffer": self.buffer}
        protocols = PROTOCOLS.get(self.protocol, (SIMPLE, LL) if gpu == "pcie" else (SIMPLE, LL128, LL))
        rings = [NcclRing(servers=servers, protocol=protocol, **shared) for protocol in protocols]
        candidates: dict[str, Sequence[Plan]] = {"ring": rings}
        if op == "all_reduce":
            candidates["tree"] = [NcclTree(homes=servers, protocol=protocol, **shared) for protocol in protocols]
            if self.nvls and gpu in NVLS_EFFICIENCY and _supports_nvls(servers, cards):
                candidates["nvls"] = [Nvls(servers=servers, gpu=gpu, buffer=self.buffer)]
        elif op != "broadcast" and not servers and SIMPLE in protocols:
            candidates["pat"] = [NcclPat(gpu=gpu, buffer=self.buffer)]
        forced = candidates.get(self.algorithm) if op == "all_reduce" else None
        return [plan for variants in ([forced] if forced else candidates.values()) for plan in variants]


class NcclRing(MultiChannelRing):
    """The ring algorithm, timed with NCCL's cost model.

    Attributes:
        protocol: 0 for LL, 1 for LL128, 2 for Simple.
        gpu, cpu, buffer: see :class:`Nccl`.
        far: whether to include the network's latency. True for timing, False for algorithm selection.
    """

    protocol: int
    gpu: Gpu
    cpu: Cpu = "intel"
    far: bool = True
    buffer: int = NCCL_BUFFER_BYTES

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op == "all_to_all":
            return None
        edges = self.edges(op, members, root)
        group = _build_cost_model(members, self.servers, self.cards, self.gpu, self.cpu)

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            hops = HopLatencies.from_edges(latency, _inter_server_mask(edges, self.servers), known=self.far)
            return group.ring_seconds(op, self.protocol, payload_bytes, transfer_seconds, hops)

        # NCCL duplicates each ring that its search finds (src/graph/connect.cc).
        return Stream(edges, self.bytes_per_edge(op, payload_bytes, members), seconds, self.buffer, 2, not self.far)


class NcclRooted(OwnerExchange):
    """One ``ncclReduce`` or ``ncclBroadcast`` for each owner, in turn, as chains along the rings of ``even``.

    A rank starts the next call once it has passed on its part of the last one, and consecutive roots are neighbors. So
    only the first call waits for the whole ring, and each further one adds a launch and one hop.
    """

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        ring = self.even
        whole = super().stream(op, payload_bytes, members, root)
        assert isinstance(ring, NcclRing)
        assert whole is not None
        group = _build_cost_model(members, ring.servers, ring.cards, ring.gpu, ring.cpu)
        alone = _build_cost_model(1, (), (), ring.gpu, ring.cpu)
        calls = root + 1

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            hops = HopLatencies.from_edges(latency, _inter_server_mask(whole.edges, ring.servers), known=ring.far)
            one = group.ring_seconds("broadcast", ring.protocol, payload_bytes // calls, transfer_seconds / calls, hops)
            empty, launch = (model.ring_seconds("broadcast", ring.protocol, 0, 0.0, hops) for model in (group, alone))
            overlapped = (empty - launch) * (members - 2) / (members - 1)
            return one + (calls - 1) * (one - overlapped)

        return whole._replace(seconds=seconds)


class NcclTree(DoubleBinaryTree):
    """The double binary tree all-reduce, timed with NCCL's cost model; see :class:`NcclRing` for the fields."""

    protocol: int
    gpu: Gpu
    cpu: Cpu = "intel"
    far: bool = True
    buffer: int = NCCL_BUFFER_BYTES

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        base = super().stream(op, payload_bytes, members, root)
        if base is None or op != "all_reduce":
            return base
        edges, group = base.edges, _build_cost_model(members, self.homes, self.cards, self.gpu, self.cpu)

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            hops = HopLatencies.from_edges(latency, _inter_server_mask(edges, self.homes), known=self.far, tree=edges)
            return group.tree_seconds(self.protocol, payload_bytes, transfer_seconds, hops, choosing=not self.far)

        return base._replace(seconds=seconds, window=self.buffer, as_known=not self.far)


class NcclPat(Bruck):
    """NCCL's parallel aggregated trees (PAT) for all-gather and reduce-scatter.

    The bytes and peers are those of Bruck's algorithm. For timing, each peer is assumed to get the same number of
    bytes.
    """

    gpu: Gpu
    far: bool = True
    buffer: int = NCCL_BUFFER_BYTES

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op not in ("all_gather", "reduce_scatter"):
            return None
        sign = 1 if op == "reduce_scatter" else -1
        edges = _offset_edges(members, tuple(sign * 2**level for level in range(tree_depth(members))))
        group = NcclCostModel(members, members, 1, self.gpu)

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            return group.pat_seconds(
                transfer_seconds, HopLatencies.from_edges(latency, _inter_server_mask(edges, ()), known=self.far)
            )

        size = -(-payload_bytes * (members - 1) // (members * tree_depth(members)))
        return Stream(edges, size, seconds, self.buffer, 2, not self.far)


class NcclAllToAll(Direct):
    """NCCL's all-to-all, which runs grouped sends and receives between all pairs of ranks at once."""

    servers: tuple[int, ...]
    cards: tuple[int, ...]
    gpu: Gpu
    buffer: int = NCCL_BUFFER_BYTES

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        if op != "all_to_all":
            return None
        shifts = _sample_offsets(members)
        edges, group = _offset_edges(members, shifts), _build_cost_model(members, self.servers, self.cards, self.gpu)

        def seconds(transfer_seconds: float, latency: Floats) -> float:
            return group.all_to_all_seconds(
                transfer_seconds, HopLatencies.from_edges(latency, _inter_server_mask(edges, self.servers), known=True)
            )

        return Stream(edges, -(-payload_bytes * (members - 1) // (members * len(shifts))), seconds, self.buffer)


def _supports_nvls(servers: tuple[int, ...], cards: tuple[int, ...]) -> bool:
    """Return whether NVLink SHARP applies: equally many ranks per server and, across servers, one NIC per rank."""
    sizes = Counter(servers)
    return len(set(sizes.values())) == 1 and (len(sizes) == 1 or len(set(cards)) * len(sizes) == len(servers))


@lru_cache(maxsize=64)
def _build_cost_model(
    members: int, servers: tuple[int, ...], cards: tuple[int, ...], gpu: Gpu, cpu: Cpu = "intel"
) -> NcclCostModel:
    return NcclCostModel(
        members, len(set(servers)) or members, len(build_channel_rings(members, servers, cards)), gpu, cpu
    )


@lru_cache(maxsize=64)
def _inter_server_mask(edges: Edges, servers: tuple[int, ...]) -> BoolArray:
    """Return a mask of the edges that connect different servers."""
    if not servers:  # One rank per server.
        return np.ones(len(edges.source), dtype=bool)
    server_of = np.array(servers)
    crossing: BoolArray = server_of[edges.source] != server_of[edges.target]
    return crossing


def _sample_offsets(members: int) -> tuple[int, ...]:
    """Return the rank offsets used to estimate the link load of an all-to-all.

    An all-to-all has one message from each rank i to i + k for every offset k, or 16 million for 4,096 ranks. Above 64
    ranks, a sample of offsets gives the link loads within 2%, and exactly on a single switch. The sample is evenly
    spread but has no fixed stride, which could hit only the NICs with one index.
    """
    if members <= _MAX_OFFSETS + 1:
        return tuple(range(1, members))
    parts = [(index + index * _GOLDEN % 1) / _MAX_OFFSETS for index in range(_MAX_OFFSETS)]
    return tuple(1 + int(part * (members - 1)) for part in parts)


@lru_cache(maxsize=64)
def _offset_edges(members: int, shifts: tuple[int, ...]) -> Edges:
    source, shift = (grid.ravel() for grid in np.meshgrid(np.arange(members), np.array(shifts), indexing="ij"))
    return Edges(source, (source + shift) % members)


def adapt_to_gpu(chosen: Collectives, gpu: Gpu) -> Collectives:
    """Return the collectives on servers of ``gpu``, unless they name their own."""
    return chosen.model_copy(update={"gpu": gpu}) if isinstance(chosen, Nccl) and chosen.gpu is None else chosen


def count_channels(chosen: Collectives, group: GroupShape) -> int:
    """Return the channels of a group's collectives, each of which holds a multiprocessor; zero unless they are NCCL's.

    Between servers, NCCL opens two for each NIC in use (src/graph/connect.cc), however slow the network is. It may
    duplicate those of a few fast NICs, which is not counted: the copies carry the bytes that make the NIC fast.
    """
    if not isinstance(chosen, Nccl):
        return 0
    if len(set(group.servers)) == 1:
        return SERVER_CHANNELS[chosen.gpu or DEFAULT_GPU]
    return 2 * len(build_channel_rings(group.members, group.servers, group.cards))


def describe_other_device(chosen: Collectives, device: str, gpu: Gpu) -> str:
    """Return why a ``device`` in servers of ``gpu`` does not have these collectives, or an empty string if it can."""
    if not isinstance(chosen, Nccl) or chosen.gpu in (None, gpu):
        return ""
    return (
        f"describes servers of {chosen.gpu}, whose links the {device} then gets; calibrate on those of {device} instead"
    )
