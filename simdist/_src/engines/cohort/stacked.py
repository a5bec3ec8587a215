"""The stacked engine, which runs many workers (a *cohort*) as one coroutine by stacking their tensors.

A cohort tensor has shape ``[replicas or 1, shards or 1, ...]``. An axis has size one if all workers along it hold the
same value, so work that every worker would repeat is done only once. A tensor of whole matrices has entries only for
the ranks that own any (see :class:`simdist._src.worker.program.transfer_labels.Owners`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import copy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.engines.codec_costs import PayloadSize
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.cohort.chunk_sizes import ChunkSizer
from simdist._src.engines.cohort.chunked_collective_inputs import LazyValue
from simdist._src.engines.cohort.deferred_gradients import DeferredGradients, DeferredValue
from simdist._src.engines.collective_ops import stacked_all_to_all, stacked_chunks, stacked_gather, stacked_sum
from simdist._src.engines.forward_backward import evaluate_batches
from simdist._src.engines.lockstep import Resolver, resolve_wave
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.codecs import payload_bytes
from simdist._src.worker.program import Axis, Mesh, MeshShape, Worker
from simdist._src.worker.program.objective import Objective, Params, StackedLossFn, ValidationFn
from simdist._src.worker.program.requests import AllGather, AllToAll, Broadcast, Collective, Reduce, ReduceScatter, Wave
from simdist._src.worker.program.worker import WorkerOps

LEADING_DIMS = {"replicas": 0, "shards": 1}
#: Input elements, such as tokens, per validation pass. Smaller passes spend much of their time dispatching operators.
VALIDATION_ELEMENTS = 2560


class StackedResolver(Resolver):
    """Executor of collectives as plain tensor operations over the leading ``[replicas, shards]`` dimensions."""

    def __init__(self, mesh: MeshShape, wiring: WireCodecs) -> None:
        self.mesh = mesh
        self.wiring = wiring

    def resolve(self, waves: Sequence[Wave]) -> tuple[list[tuple[Any, ...]], StepOps]:
        (wave,) = waves
        return resolve_wave(wave, self.execute)

    def execute(self, request: Collective) -> tuple[Tensor, Sequence[CollectiveOp]]:
        """Execute one collective with its codec, and return its result and its timing records."""
        coder = self.coder_for(request)
        answer, sent = self.collective(request, coder)
        return answer, coder.ops(sent)

    def coder_for(self, request: Collective) -> RequestCodec:
        """Return the :class:`RequestCodec` for ``request`` in the current step."""
        return self.wiring.coder(request, self.step)

    def collective(self, request: Collective, coder: RequestCodec) -> tuple[Tensor, PayloadSize]:
        """Execute one collective and return its result and the size of one worker's payload."""
        if request.axis.name == "workers":
            return self._over_workers(request, coder)
        axis = LEADING_DIMS[request.axis.name]
        x = request.tensor
        if isinstance(x, LazyValue):
            # Evaluate a lazy input a few independent process groups at a time.
            return x.map_pieces(1 - axis, lambda piece: self._along(axis, replace(request, tensor=piece), coder))
        return self._along(axis, request, coder)

    def _along(self, axis: int, request: Collective, coder: RequestCodec) -> tuple[Tensor, PayloadSize]:
        """Execute a collective over the ranks along one leading worker axis."""
        size = request.axis.size
        senders = range(request.root, request.root + 1) if isinstance(request, Broadcast) else range(coder.senders)
        members = GroupRanks(senders, 2, axis)
        x = request.tensor
        if isinstance(x, DeferredValue):
            if isinstance(request, (Reduce, ReduceScatter)) and x.own is None:
                summed, sent = x.sum_for(request, self.coder_for)
                return self._reduced(request, summed.to(x.dtype), coder, axis, in_place=x.release_sums()), sent
            x = x.realize()
        if isinstance(request, (Reduce, ReduceScatter)):
            contribution, sent = coder.contribution(x, members)
            total = stacked_sum(contribution, axis) if contribution.shape[axis] > 1 else contribution * size
            return self._reduced(request, total.to(x.dtype), coder, axis), sent
        if x.shape[axis] > len(senders):
            x = x.narrow(axis, senders.start, len(senders))
        if isinstance(request, AllToAll):
            slices = coder.slices(x, 2)
            payload = coder.encode(slices, members, slices=1)
            arrived = coder.decode(payload, slices.shape[3:], x.dtype, members).movedim(2, request.split_dim - 1)
            arrived = arrived.flatten(request.split_dim - 1, request.split_dim)
            answer = stacked_all_to_all(
                arrived, request.split_dim, request.concat_dim, len(senders), axis, coder.receivers
            )
            return answer, PayloadSize.of(x, 2, payload_bytes(payload, count_stacked_values(payload[0])))
        payload = coder.encode(x, members)
        decoded = coder.decode(payload, x.shape[2:], x.dtype, members)
        sent = PayloadSize.of(x, 2, payload_bytes(payload, count_stacked_values(payload[0])))
        if isinstance(request, AllGather):
            return stacked_gather(decoded, request.dim, len(senders), axis), sent
        return decoded, sent

    def _reduced(
        self, request: Reduce | ReduceScatter, total: Tensor, coder: RequestCodec, axis: int, in_place: bool = False
    ) -> Tensor:
        if request.mean:
            total = total.div_(request.axis.size) if in_place else total / request.axis.size
        if isinstance(request, ReduceScatter):
            return stacked_chunks(total, request.dim, coder.receivers, axis)
        return coder.finalize_sum(total, lead=2)

    def _over_workers(self, request: Collective, coder: RequestCodec) -> tuple[Tensor, PayloadSize]:
        """Execute a collective over all workers by flattening the two leading axes."""
        x = request.tensor.materialize() if isinstance(request.tensor, LazyValue) else request.tensor
        if isinstance(x, DeferredValue):
            if isinstance(request, Reduce) and x.own is None:
                summed, sent = x.sum_for(request, self.coder_for)
                return self._reduced(request, summed.to(x.dtype), coder, 1), sent
            x = x.realize()
        flat = x.expand(self.mesh.replicas, self.mesh.shards, *x.shape[2:]).flatten(0, 1).unsqueeze(0)
        inner = replace(request, tensor=flat)
        answer, sent = self._along(LEADING_DIMS["shards"], inner, replace(coder, request=inner))
        if answer.shape[1] > 1:
            answer = answer.unflatten(1, (self.mesh.replicas, self.mesh.shards)).squeeze(0)
        return answer, sent


def count_stacked_values(x: Tensor) -> int:
    """Return how many per-worker copies ``x`` stores: the product of its two leading (replica, shard) dimensions."""
    return x.shape[0] * x.shape[1]


class StackedOps(WorkerOps):
    """Gradient computation, evaluation and other local operations on tensors stacked as ``[replicas, shards, ...]``."""

    def __init__(self, mesh: MeshShape, chunk: int | None) -> None:
        self.mesh = mesh
        self.sizes = ChunkSizer(chunk)
        #: Rank of the cohort's first worker on each axis.
        self.places = dict.fromkeys(("replicas", "shards", "workers"), 0)
        self._stacked_loss: StackedLossFn | None = None

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        values = torch.stack([make(worker) for worker in range(self.mesh.workers)])
        grid: Tensor = values.unflatten(0, (self.mesh.replicas, self.mesh.shards))
        return grid

    def alike(self, x: Tensor) -> Tensor:
        return x[None, None]

    def plain(self, params: Params) -> Params:
        for name, x in params.items():
            if count_stacked_values(x) != 1:
                raise ProgramError(f"expected one value of {name!r} for all workers, got leading axes {x.shape[:2]}")
        return {name: x[0, 0] for name, x in params.items()}

    def own_bytes(self, x: Tensor) -> int:
        # A tensor without worker axes, such as a step counter, counts in full for every worker.
        return x.numel() // max(1, count_stacked_values(x) if x.ndim >= 2 else 1) * x.element_size()

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> DeferredGradients:
        return DeferredGradients(self.mesh, objective, params, buffers, self.sizes, self.places)

    def locate_ranks(self, axis: str) -> tuple[int, range]:
        return LEADING_DIMS[axis], range(self.places[axis], self.places[axis] + self.mesh.size(axis))

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> LazyValue:
        return LazyValue(function, operands)

    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        return self._in_the_first(judge, params, buffers, batches, range(len(batches)))

    def with_stacked_loss(self, loss: StackedLossFn | None) -> StackedOps:
        ops = copy(self)
        ops._stacked_loss = loss
        return ops

    def _in_the_first(
        self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any], mine: Iterable[int]
    ) -> Tensor:
        """Evaluate the batches at indices ``mine``; the first worker gets the losses and the others get zeros.

        Summing over workers then gives the losses without rounding.
        """
        if self._stacked_loss is None:
            losses = evaluate_batches(judge, self.plain(params), self.plain(buffers), batches, mine)
        else:
            losses = _evaluate_in_chunks(self._stacked_loss, self.plain(params), batches, list(mine))
        grid = losses.new_zeros((self.mesh.replicas, self.mesh.shards, len(losses)))
        grid[0, 0] = losses
        return grid

    def alone(self) -> WorkerOps:
        raise ProgramError("a stacked cohort has no single workers; run programs that need alone() on engine 'inline'")

    def realize(self, x: Any) -> Tensor:
        return x.realize() if isinstance(x, DeferredValue) else x


def _evaluate_in_chunks(loss: StackedLossFn, params: Params, batches: Sequence[Any], mine: list[int]) -> Tensor:
    """Return the same as :func:`evaluate_batches`, with several equally shaped batches in each call of ``loss``."""
    losses = next(iter(params.values())).new_zeros(len(batches), dtype=torch.float64)
    step = max(1, VALIDATION_ELEMENTS // sum(x.numel() for x in batches[0]))
    with torch.no_grad():
        for first in range(0, len(mine), step):
            chunk = mine[first : first + step]
            data = tuple(torch.stack(parts) for parts in zip(*(batches[i] for i in chunk), strict=True))
            losses[chunk] = loss({name: x.expand(len(chunk), *x.shape) for name, x in params.items()}, data).double()
    return losses


def make_cohort_worker(mesh: MeshShape, seed: int, chunk: int | None = None) -> Worker:
    """Return a :class:`Worker` handle that represents all workers of ``mesh`` at once."""

    def axis(name: str) -> Axis:
        size = mesh.size(name)
        if name == "workers":
            return Axis(name, size, None, reject_share)
        lead = LEADING_DIMS[name]
        return Axis(name, size, None, lambda x, dim: stacked_chunks(x, dim, size, lead))

    axes = Mesh(axis("replicas"), axis("shards"), axis("workers"))
    return Worker(None, mesh.workers, axes, seed, StackedOps(mesh, chunk))


def reject_share(x: Any, dim: int) -> Any:
    """Raise an error for ``Axis.share`` on the flattened ``workers`` axis, which stacked tensors do not have."""
    raise ProgramError("share() works on the axes 'replicas' and 'shards'; got axis 'workers'")
