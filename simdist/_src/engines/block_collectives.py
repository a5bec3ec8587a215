"""Execution of collectives when each OS process hosts a contiguous range (a *block*) of the simulated workers.

Each type of collective has a class. The constructor casts or compresses the local workers' inputs, and lists the
tensors to exchange with other processes. The method ``compute_outputs()`` then computes each local worker's output.

Results are bitwise independent of the number of processes. Sums always add in the same order, and every output is
contiguous and aligned like a new tensor, because kernels round differently for different strides and alignments.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import CollectiveOp, join_groups
from simdist._src.engines.block_memory import FlatParts, RunningSum
from simdist._src.engines.block_sum import BlockGroup, BlockSum
from simdist._src.engines.codec_costs import PayloadSize
from simdist._src.engines.codec_selection import format_request
from simdist._src.engines.collective_ops import Subtree, chunk_length, make_idle_output, pairwise_sum, select_chunk
from simdist._src.engines.ipc.base import TensorSpec
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.codecs import Payload, payload_bytes
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.requests import AllGather, AllToAll, Broadcast, Collective, Reduce, ReduceScatter

#: Alignment of newly allocated CPU tensors, in bytes.
_ALIGNMENT = 64
#: Tensors of at least this many bytes do not fit in the CPU cache, so copying them is worth avoiding.
_LARGE_BYTES = 2**21


class BlockCollective(ABC):
    """Base class that executes one collective, such as an all-reduce, for all simulated workers of this process."""

    def __init__(
        self,
        requests: Sequence[Any],
        local: Sequence[int],
        groups: Sequence[BlockGroup],
        local_position: Callable[[int, int], int],
        coder: RequestCodec,
    ) -> None:
        self.requests = requests
        #: Maps (group index, group rank) to the worker's position among this process's workers.
        self.local_position = local_position
        self.first: Any = requests[0]
        self.groups = groups
        self.coder = coder
        self.dtype: torch.dtype = self.first.tensor.dtype
        self.outgoing: dict[int, list[Tensor]] = defaultdict(list)
        self.incoming: dict[int, list[TensorSpec]] = defaultdict(list)
        self.sums: list[BlockSum] = []
        #: The encoded inputs of each group, unless the collective is a reduction.
        self.payloads: list[Any] = []
        self.ops: tuple[CollectiveOp, ...] = ()
        size = _get_size(self.first)
        for position, request in enumerate(requests):
            if _get_size(request) != size:
                raise ProgramError(
                    f"worker {local[0]} requested {format_request(self.first)} but worker {local[position]} requested "
                    f"{format_request(request)}; expected equal shapes and dtypes: pad uneven shards"
                )
        for group_index, group in enumerate(groups):
            self.prepare(group_index, group)

    def record_descriptors(self, sent: PayloadSize) -> None:
        """Store the collective's bytes and compression costs in ``self.ops``; ``sent`` is one rank's input size."""
        self.ops = self.coder.ops(sent)

    def tensor(self, group_index: int, rank: int) -> Any:
        """Return the collective's input from group rank ``rank`` of process group ``self.groups[group_index]``."""
        return self.requests[self.local_position(group_index, rank)].tensor

    def encode_input(self, group_index: int, rank: int) -> Payload:
        """Encode and return the collective's input from group rank ``rank`` of group ``self.groups[group_index]``."""
        return self.coder.encode(self.tensor(group_index, rank).contiguous(), GroupRanks([rank]))

    def decode_payload(self, payload: Payload, rank: int) -> Tensor:
        """Decode ``payload``, the encoded input of group rank ``rank``, to the input's original shape and dtype."""
        return self.coder.decode(payload, self.first.tensor.shape, self.dtype, GroupRanks([rank]))

    @abstractmethod
    def prepare(self, group_index: int, group: BlockGroup) -> None:
        """Encode a group's local inputs, record their size, and list the tensors to exchange between processes."""

    @abstractmethod
    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        """Return the output of each local receiver of one group, taking that group's tensors from ``arrived``."""

    def compute_outputs(self, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        """Return the collective's output for each local worker; ``arrived[p]`` yields the tensors from process p."""
        result: list[Any] = [None] * len(self.requests)
        for group_index, group in enumerate(self.groups):
            outputs = self.finish(group_index, group, arrived)
            if idle := len(group.local) - len(outputs):
                outputs += [make_idle_output(self.first)] * idle
            for rank, x in zip(group.local, outputs, strict=True):
                result[self.local_position(group_index, rank)] = x
        return result


class BlockAllReduce(BlockCollective):
    """This process's part of a simulated all-reduce. Any lossy compression affects both the inputs and the sum."""

    def prepare(self, group_index: int, group: BlockGroup) -> None:
        self.sums.append(self.start_sum(group, self._sum_subtrees(group_index, group)))

    def start_sum(self, group: BlockGroup, partial: dict[Subtree, Tensor]) -> BlockSum:
        """Start summing ``group``'s inputs across OS processes; return a handle that lists the messages to exchange.

        ``partial[start, stop]`` is the sum of the inputs of that range of ranks. The ranges cover this process's ranks.
        """
        return BlockSum(group, partial, self.dtype)

    def _sum_subtrees(self, group_index: int, group: BlockGroup) -> dict[Subtree, Tensor]:
        """Sum the local inputs, after any compression, over each ``(start, stop)`` subtree that covers their ranks."""
        ranks = group.local
        nodes = group.list_subtrees(ranks)
        running = self.tensor(group_index, ranks[0])
        if isinstance(running, RunningSum):
            self.record_descriptors(running.sent)
            return {node: running.subtrees.pop(node) for node in nodes}
        values = []
        for rank in ranks:
            value, sent = self.coder.contribution(self.tensor(group_index, rank).contiguous(), GroupRanks([rank]))
            self.record_descriptors(sent)
            values.append(value)
        return {(a, b): pairwise_sum(values[a - ranks[0] : b - ranks[0]]) for a, b in nodes}

    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        total = self.sums[group_index].total()
        return [self.coder.finalize_sum(total / group.size if self.first.mean else total, lead=0)] * len(group.local)


class BlockReduceScatter(BlockAllReduce):
    """This process's part of a simulated reduce-scatter. Any lossy compression affects the inputs, but not the sum."""

    def start_sum(self, group: BlockGroup, partial: dict[Subtree, Tensor]) -> BlockSum:
        receivers = self.coder.receivers
        length = chunk_length(self.first.tensor, self.first.dim, receivers)

        def select(x: Tensor, ranks: range) -> Tensor:
            start = min(ranks.start, receivers)
            return x.narrow(self.first.dim, start * length, len(_select_below(ranks, receivers)) * length)

        return BlockSum(group, partial, self.dtype, select if group.others else None)

    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        total = self.sums[group_index].total()
        # The total has exactly one chunk per local receiver.
        count = len(_select_below(group.local, self.coder.receivers))
        chunks = [select_chunk(total, self.first.dim, i, count) for i in range(count)]
        # Nothing else reads the total of a running sum, so aligned chunks of it need no copy.
        owned = isinstance(self.first.tensor, RunningSum) and total.is_cpu and total.nbytes >= _LARGE_BYTES
        if owned and self.first.mean and total.ndim == 1 and not chunks[0].nbytes % _ALIGNMENT:
            return [x.div_(group.size) for x in chunks]
        return [(x / group.size).contiguous() if self.first.mean else _dense(x) for x in chunks]


class BlockAllGather(BlockCollective):
    """An all-gather: every rank's encoded shard is sent to all ranks, and local ranks share one output tensor."""

    def prepare(self, group_index: int, group: BlockGroup) -> None:
        senders = _select_below(group.local, self.coder.senders)
        # Without a local sender, one input still gives the size of a payload.
        payloads = {rank: self.encode_input(group_index, rank) for rank in senders or group.local[:1]}
        self.payloads.append(payloads)
        sample = payloads[group.local[0]]
        self.record_descriptors(PayloadSize.of(self.first.tensor, 0, payload_bytes(sample)))
        for block, remote_ranks in group.others.items():
            self.outgoing[block] += [part for rank in senders for part in payloads[rank]]
            count = len(_select_below(remote_ranks, self.coder.senders))
            self.incoming[block] += [TensorSpec.of(part) for part in sample] * count

    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        payloads = self.payloads[group_index]
        parts = len(payloads[group.local[0]])
        for block, remote_ranks in group.others.items():
            for rank in _select_below(remote_ranks, self.coder.senders):
                payloads[rank] = tuple(next(arrived[block]) for _ in range(parts))
        return [self.combine([payloads[rank] for rank in range(self.coder.senders)])] * len(group.local)

    def combine(self, payloads: Sequence[Payload]) -> Any:
        """Decode the encoded shards of all ranks and concatenate them into the all-gather's output."""
        return torch.cat([self.decode_payload(x, rank) for rank, x in enumerate(payloads)], self.first.dim)


class BlockPartsGather(BlockAllGather):
    """An all-gather of a list of vectors per rank, which avoids copying them into and out of one flat buffer."""

    def encode_input(self, group_index: int, rank: int) -> Payload:
        parts = self.tensor(group_index, rank).parts
        return tuple(self.coder.encode(x.contiguous(), GroupRanks([rank]))[0] for x in parts)

    def combine(self, payloads: Sequence[Payload]) -> list[list[Tensor]]:
        return [
            [self.coder.decode((x,), x.shape, self.dtype, GroupRanks([rank])) for x in payload]
            for rank, payload in enumerate(payloads)
        ]


class BlockAllToAll(BlockCollective):
    """An all-to-all: chunk j of every rank's input is encoded separately and sent to rank j."""

    def prepare(self, group_index: int, group: BlockGroup) -> None:
        coder = self.coder
        senders = _select_below(group.local, coder.senders)
        encoded = []
        # Without a local sender, one input still gives the size of a payload.
        for source in senders or group.local[:1]:
            slices = coder.slices(self.tensor(group_index, source), 0).contiguous()
            self.slice = slices.shape[1:]
            encoded.append(coder.encode(slices, GroupRanks([source]), slices=1))
        self.record_descriptors(PayloadSize.of(self.first.tensor, 0, payload_bytes(encoded[0])))
        # Each part of the payloads as [senders, receivers, ...], so that no work is done for each pair of ranks.
        tables = [torch.stack(parts)[: len(senders)] for parts in zip(*encoded, strict=True)]
        kept = [x[:, group.local.start : group.local.stop] for x in tables]
        self.payloads.append(kept)
        for block, ranks in group.others.items():
            self.outgoing[block] += [x[:, ranks.start : ranks.stop] for x in tables]
            count = len(_select_below(ranks, coder.senders))
            self.incoming[block] += [replace(TensorSpec.of(x), shape=(count, *x.shape[1:])) for x in kept]

    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        kept = self.payloads[group_index]
        blocks = sorted([group.me, *group.others])
        tables = [[x if block == group.me else next(arrived[block]) for block in blocks] for x in kept]
        return [
            self._decode_column(tuple(torch.cat([x[:, index] for x in table]) for table in tables), target)
            for index, target in enumerate(_select_below(group.local, self.coder.receivers))
        ]

    def _decode_column(self, payload: Payload, target: int) -> Tensor:
        """Decode and concatenate the chunks that rank ``target`` received. Their payload is ``[senders, ...]``."""
        dim = self.first.concat_dim
        if self.coder.is_elementwise_deterministic:
            return _dense(self.decode_slice(payload, 0, target).movedim(0, dim - 1).flatten(dim - 1, dim))
        messages = (tuple(map(_dense, parts)) for parts in zip(*payload, strict=True))
        return torch.cat([self.decode_slice(message, source, target) for source, message in enumerate(messages)], dim)

    def decode_slice(self, payload: Payload, source: int, target: int) -> Tensor:
        """Decode ``payload``, the chunk that rank ``source`` sent to rank ``target`` in this all-to-all."""
        return self.coder.decode(payload, self.slice, self.dtype, GroupRanks([source]), slice_of=target)


class BlockBroadcast(BlockCollective):
    """This process's part of a simulated broadcast. Any lossy compression affects all outputs, even the root's."""

    def prepare(self, group_index: int, group: BlockGroup) -> None:
        root = self.first.root
        rank = root if root in group.local else group.local[0]
        payload = self.encode_input(group_index, rank)
        self.payloads.append(payload)
        self.record_descriptors(PayloadSize.of(self.first.tensor, 0, payload_bytes(payload)))
        for block, remote_ranks in group.others.items():
            if root in group.local:
                self.outgoing[block] += list(payload)
            elif root in remote_ranks:
                self.incoming[block] += [TensorSpec.of(part) for part in payload]

    def finish(self, group_index: int, group: BlockGroup, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        payload = self.payloads[group_index]
        for block, remote_ranks in group.others.items():
            if self.first.root in remote_ranks:
                payload = tuple(next(arrived[block]) for _ in payload)
        return [_dense(self.decode_payload(payload, self.first.root))] * len(group.local)


def _get_size(request: Collective) -> tuple[object, ...]:
    """Return the (shape, dtype, logging label) of a collective's input, which must be equal on all ranks of a group."""
    return request.tensor.shape, request.tensor.dtype, request.label


def _select_below(ranks: range, count: int) -> range:
    """Return those of the consecutive ``ranks`` that are among the first ``count`` of their group."""
    return range(ranks.start, min(ranks.stop, count))


def _dense(x: Tensor) -> Tensor:
    """Return a contiguous copy with its own storage."""
    return x.clone(memory_format=torch.contiguous_format)


BLOCK_COLLECTIVES: dict[type, type[BlockCollective]] = {
    Reduce: BlockAllReduce,
    ReduceScatter: BlockReduceScatter,
    AllGather: BlockAllGather,
    AllToAll: BlockAllToAll,
    Broadcast: BlockBroadcast,
}


class UnequalCollective:
    """A collective whose tensor size differs between the process groups of a mesh axis, run separately for each group.

    The axis has ``count`` groups. ``parts[g]`` is (group g's collective, its workers' indices within this process).
    Groups without workers in this process are absent, and their sizes are unknown. The attribute ``ops`` lists every
    group's bytes for the timing simulation. There, the first local group stands in for each absent group.
    """

    def __init__(self, parts: dict[int, tuple[BlockCollective, Sequence[int]]], count: int) -> None:
        self._parts = list(parts.values())
        self.outgoing: dict[int, list[Tensor]] = defaultdict(list)
        self.incoming: dict[int, list[TensorSpec]] = defaultdict(list)
        self.sums = [total for part, _ in self._parts for total in part.sums]
        for part, _ in self._parts:
            for block, tensors in part.outgoing.items():
                self.outgoing[block] += tensors
            for block, specs in part.incoming.items():
                self.incoming[block] += specs
        by_group = [parts.get(index, self._parts[0])[0].ops for index in range(count)]
        self.ops = tuple(map(join_groups, zip(*by_group, strict=True)))

    def compute_outputs(self, arrived: dict[int, Iterator[Tensor]]) -> list[Tensor]:
        """Return the collective's output for each local worker; ``arrived[p]`` yields the tensors from process p."""
        outputs: dict[int, Tensor] = {}
        for part, positions in self._parts:
            outputs.update(zip(positions, part.compute_outputs(arrived), strict=True))
        return [outputs[position] for position in range(len(outputs))]


class LocalGroups:
    """Starts collectives on behalf of the ranks that this OS process simulates.

    The constructor takes those ranks as ``local``, and this process's index as ``me``. Its arguments ``blocks`` and
    ``machines`` give the ranks and the host of every process.
    """

    def __init__(
        self, mesh: MeshShape, local: range, blocks: Sequence[range], me: int, machines: Sequence[str] = ()
    ) -> None:
        self.mesh = mesh
        self.local = local
        self._groups: dict[str, list[BlockGroup]] = {}
        self._positions: dict[str, list[dict[int, int]]] = {}
        for axis in ("replicas", "shards", "workers", *mesh.split_axes):
            # All blocks must use the same group order, because exchanged tensors are identified only by position.
            groups = (mesh.group(axis, worker) for worker in local)
            members = sorted({g if isinstance(g, range) else tuple(g) for g in groups}, key=lambda group: group[0])
            self._groups[axis] = [BlockGroup(group, local, blocks, me, machines) for group in members]
            self._positions[axis] = [
                {mesh.place(axis, worker): worker - local[0] for worker in group if worker in local}
                for group in members
            ]

    def start_collective(self, requests: Sequence[Collective], coder: RequestCodec) -> BlockCollective:
        """Start a collective in every process group along one mesh axis, and return a single handle.

        ``requests`` has the arguments of each rank that this process simulates. All tensors must have the same size.
        """
        axis = requests[0].axis.name
        if axis not in self._positions:
            raise ProgramError(f"got a collective on the subgroup {axis}; expected a schedule with uniform = False")
        positions = self._positions[axis]
        kind = _select_class(requests[0])
        return kind(
            requests, self.local, self._groups[axis], lambda group_index, rank: positions[group_index][rank], coder
        )

    def start_by_group(
        self, requests: Sequence[Collective], coder: RequestCodec
    ) -> BlockCollective | UnequalCollective:
        """Start a collective like :meth:`start_collective`, but allow each process group its own tensor size."""
        axis = requests[0].axis.name
        sizes = list(map(_get_size, requests))
        if sizes.count(sizes[0]) == len(sizes) or axis not in self._positions:
            return self.start_collective(requests, coder)

        def start_group(group: BlockGroup, positions: Sequence[int]) -> BlockCollective:
            own = [requests[position] for position in positions]
            workers = [self.local[position] for position in positions]
            kind = _select_class(own[0])
            return kind(own, workers, [group], lambda _, rank: rank - group.local[0], replace(coder, request=own[0]))

        groups = self._groups[axis]
        members = [list(by_rank.values()) for by_rank in self._positions[axis]]
        parts = [(start_group(group, positions), positions) for group, positions in zip(groups, members, strict=True)]
        indices = find_group_indices(self.mesh, axis, self.local)
        return UnequalCollective(dict(zip(indices, parts, strict=True)), self.mesh.workers // groups[0].size)


def _select_class(request: Collective) -> type[BlockCollective]:
    return BlockPartsGather if isinstance(request.tensor, FlatParts) else BLOCK_COLLECTIVES[type(request)]


@lru_cache(maxsize=1024)
def find_group_indices(mesh: MeshShape, axis: str, workers: range) -> tuple[int, ...]:
    """Return the indices of the process groups along ``axis`` that include any of ``workers``."""
    return tuple(index for index, group in enumerate(mesh.list_groups(axis)) if any(map(workers.__contains__, group)))
