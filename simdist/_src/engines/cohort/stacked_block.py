"""The stacked (vectorized) engine for one process's range of workers, its *block*, in a multi-process run.

Collectives whose groups lie inside the block run over the leading worker axes, as in
:mod:`simdist._src.engines.cohort.stacked`. An all-reduce over replicas stays stacked if every block holds whole
replicas (:mod:`simdist._src.engines.cohort.replica_all_reduce`). All others are split into one request per local
worker, executed by :mod:`simdist._src.engines.block_collectives`, and their results are stacked again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.engines.block_collectives import BlockCollective, LocalGroups
from simdist._src.engines.block_memory import RunningSum
from simdist._src.engines.block_sum import BlockSum
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.cohort.chunked_collective_inputs import LazyValue
from simdist._src.engines.cohort.deferred_gradients import DeferredGradients, DeferredValue
from simdist._src.engines.cohort.replica_all_reduce import ReplicaAllReduce, find_block_replicas
from simdist._src.engines.cohort.stacked import LEADING_DIMS, StackedOps, StackedResolver, reject_share
from simdist._src.engines.collective_ops import covering_subtrees, stacked_chunks
from simdist._src.engines.ipc.base import Exchange
from simdist._src.engines.ipc.desync_check import END_OF_STEP, WaveHeader
from simdist._src.engines.lockstep import Resolver, exchange_collectives, resolve_wave
from simdist._src.engines.payload_encoding import RequestCodec
from simdist._src.worker.program import Axis, Mesh, MeshShape, Worker
from simdist._src.worker.program.objective import Objective, Params, ValidationFn
from simdist._src.worker.program.requests import AllGather, Broadcast, Collective, Reduce, ReduceScatter, Wave


def block_submesh(mesh: MeshShape, block: range) -> MeshShape:
    """Return the ``replicas`` x ``shards`` shape of the part of the mesh that the worker range ``block`` covers.

    Raises:
        InputError: If the block is neither a set of whole replicas nor part of a single replica.
    """
    first = block[0]
    last = block[-1]
    if first // mesh.shards == last // mesh.shards:
        return MeshShape(1, len(block))
    if first % mesh.shards == 0 and (last + 1) % mesh.shards == 0:
        return MeshShape(len(block) // mesh.shards, mesh.shards)
    raise InputError(
        f"engine.block: got 'stacked' with an actor for workers {first} to {last} of a {mesh.replicas} x {mesh.shards} "
        f"mesh; expected whole replicas or a part of one replica per actor: choose engine.workers_per_actor as a "
        f"multiple or a divisor of {mesh.shards} shards, or block 'inline'"
    )


@dataclass(frozen=True)
class _CrossBlockCollective:
    """A collective that spans several processes, with the ``[replicas, shards]`` sizes for restacking its results."""

    part: BlockCollective
    lead: tuple[int, int]


class StackedBlockResolver(Resolver):
    """Executor of collectives for one process's stacked workers, which exchanges tensors with the other processes."""

    def __init__(self, mesh: MeshShape, wiring: WireCodecs, exchange: Exchange) -> None:
        self.exchange = exchange
        self.local = exchange.blocks[exchange.me]
        self.shape = block_submesh(mesh, self.local)
        self.inside = StackedResolver(self.shape, wiring)
        self.groups = LocalGroups(mesh, self.local, exchange.blocks, exchange.me, exchange.machines)
        self._replicas = find_block_replicas(mesh, exchange.blocks)

    def resolve(self, waves: Sequence[Wave]) -> tuple[list[tuple[Any, ...]], StepOps]:
        (wave,) = waves
        self.inside.step = self.step
        parts: list[BlockCollective] = []
        sums: list[BlockSum] = []

        def start(request: Collective) -> tuple[Any, Sequence[CollectiveOp]]:
            if request.axis.size == self.shape.size(request.axis.name):
                return self.inside.execute(request)
            crossing = self._start_cross_block(request, self.inside.coder_for(request))
            if isinstance(crossing, ReplicaAllReduce):
                sums.extend(crossing.sums)
                return crossing, crossing.ops
            parts.append(crossing.part)
            sums.extend(crossing.part.sums)
            return crossing, crossing.part.ops

        (results,), ops = resolve_wave(wave, start)
        arrived = exchange_collectives(self.exchange, parts, self.wave_header(wave), sums)
        return [tuple(self._complete(result, arrived) for result in results)], ops

    def finish(self) -> None:
        self.exchange.barrier(WaveHeader(self.step, END_OF_STEP))

    def _complete(self, result: Any, arrived: dict[int, Iterator[Tensor]]) -> Any:
        if isinstance(result, ReplicaAllReduce):
            return result.finish()
        return self._restack(result, arrived) if isinstance(result, _CrossBlockCollective) else result

    def _start_cross_block(self, request: Collective, coder: RequestCodec) -> _CrossBlockCollective | ReplicaAllReduce:
        x = request.tensor
        if isinstance(x, DeferredValue):
            if isinstance(request, (Reduce, ReduceScatter)) and x.own is None and not coder.sums_in_low_precision:
                return self._start_cross_block_sum(request, x, coder)
            x = x.realize()
        if isinstance(x, LazyValue):
            x = x.materialize()
        if self._replicas is not None and isinstance(request, Reduce) and request.axis.name == "replicas":
            me = self.exchange.me
            return ReplicaAllReduce(request, x, coder, self._replicas, me, self.shape.shards, self.exchange.machines)
        requests = [replace(request, tensor=self._worker_slice(x, i)) for i in range(len(self.local))]
        return _CrossBlockCollective(self.groups.start_collective(requests, coder), (x.shape[0], x.shape[1]))

    def _start_cross_block_sum(
        self, request: Reduce | ReduceScatter, x: DeferredValue, coder: RequestCodec
    ) -> _CrossBlockCollective:
        """Start a reduction across processes in which each group's first local rank contributes the local sum.

        The other local ranks contribute zeros. A lossy codec has already been applied to each worker's value.
        """
        total, sent = x.sum_for(request, self.inside.coder_for)
        r, f = total.shape[:2]
        zeros = torch.zeros_like(total[0, 0])
        first = self.groups.mesh.place(request.axis.name, self.local[0])
        count = self.shape.size(request.axis.name)
        # Adding every rank's zeros would take a whole gradient per rank, so give the sums of their subtrees.
        head, *rest = covering_subtrees(0, request.axis.size, first, first + count)
        if count > 1:
            total = total + 0  # as adding those zeros would, this clears the sign of a zero
        requests = []
        for i in range(len(self.local)):
            row, column = divmod(i, self.shape.shards)
            subtrees = {head: total[row, column] if row < r and column < f else zeros} | dict.fromkeys(rest, zeros)
            requests.append(replace(request, tensor=RunningSum(zeros.shape, zeros.dtype, sent, subtrees)))
        part = self.groups.start_collective(requests, replace(coder, codec=None))
        part.coder = coder
        part.record_descriptors(sent)
        return _CrossBlockCollective(part, (self.shape.replicas, self.shape.shards))

    def _worker_slice(self, x: Tensor, i: int) -> Tensor:
        row, column = divmod(i, self.shape.shards)
        # A worker without an entry either shares the first, or owns no matrix and needs only the shape.
        return x[row if row < x.shape[0] else 0, column if column < x.shape[1] else 0]

    def _restack(self, crossing: _CrossBlockCollective, arrived: dict[int, Iterator[Tensor]]) -> Tensor:
        answers = crossing.part.compute_outputs(arrived)
        kept = [self.shape.replicas, self.shape.shards]
        request = crossing.part.first
        if isinstance(request, (Reduce, AllGather, Broadcast)):
            # All ranks of a group receive the same result; the other axis keeps its input size.
            shared = [LEADING_DIMS[request.axis.name]] if request.axis.name in LEADING_DIMS else [0, 1]
            kept = [1 if axis in shared or crossing.lead[axis] == 1 else kept[axis] for axis in (0, 1)]
        elif (receivers := crossing.part.coder.receivers) < request.axis.size:
            axis = LEADING_DIMS[request.axis.name]
            kept[axis] = max(1, min(kept[axis], receivers - crossing.part.groups[0].local.start))
        rows = [torch.stack([answers[r * self.shape.shards + f] for f in range(kept[1])]) for r in range(kept[0])]
        return torch.stack(rows)


class StackedBlockOps(StackedOps):
    """Local operations, such as computing gradients, vectorized over the workers in one of several processes."""

    def __init__(self, mesh: MeshShape, block: range, chunk: int | None) -> None:
        super().__init__(block_submesh(mesh, block), chunk)
        self.first = block[0]
        self.count = mesh.workers
        self.places = {axis: mesh.place(axis, self.first) for axis in ("replicas", "shards", "workers")}

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        return super().each(lambda worker: make(self.first + worker))

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> DeferredGradients:
        local_objective = replace(objective, batches=lambda worker: objective.batches(self.first + worker))
        return super().gradients(local_objective, params, buffers)

    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        local_workers = range(self.first, self.first + self.mesh.workers)
        indices = (i for i in range(len(batches)) if i % self.count in local_workers)
        return self._in_the_first(judge, params, buffers, batches, indices)


def make_block_cohort_worker(mesh: MeshShape, block: range, seed: int, chunk: int | None = None) -> Worker:
    """Return one :class:`Worker` handle that represents all workers in the range ``block`` with stacked tensors.

    Raises:
        InputError: If the block is neither a set of whole replicas nor part of a single replica.
    """
    shape = block_submesh(mesh, block)

    def axis(name: str) -> Axis:
        size = mesh.size(name)
        if name == "workers":
            return Axis(name, size, None, reject_share)
        lead = LEADING_DIMS[name]
        first = mesh.place(name, block[0])
        local_size = shape.size(name)

        def take(x: Any, dim: int) -> Any:
            if x.shape[lead] == 1:
                return stacked_chunks(x, dim, size, lead).narrow(lead, first, local_size)
            # Each local rank has a different value and keeps its own chunk of it.
            chunks = [
                stacked_chunks(x.narrow(lead, i, 1), dim, size, lead).narrow(lead, first + i, 1)
                for i in range(local_size)
            ]
            return torch.cat(chunks, lead)

        return Axis(name, size, None, take)

    axes = Mesh(axis("replicas"), axis("shards"), axis("workers"))
    return Worker(None, mesh.workers, axes, seed, StackedBlockOps(mesh, block, chunk))
