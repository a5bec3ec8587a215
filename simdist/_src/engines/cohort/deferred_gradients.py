"""Lazy gradients for workers that are vectorized together, computed once their reduction is known.

A mean over N workers needs one accumulator, not N gradients. :class:`DeferredGradients` therefore waits until a
collective requests a sum over some axis, and then makes one pass over the workers in chunks of bounded size:

* If batches can be concatenated, the codec is lossless and a process group's ranks have identical parameters, backward
passes over the concatenated batches give the sum of the gradients directly. If the sums over shards are then only
averaged over replicas with identical parameters, every replica gets that average at once.
* Otherwise per-worker gradients are computed one chunk at a time. Each is encoded and decoded separately, as it would
be when sent, and the chunk is added to the tree of partial sums.

The same pass also sums every other gradient buffer that the program has declared it will reduce over that axis.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import torch
from torch import Tensor

from simdist._src.engines.codec_costs import PayloadSize
from simdist._src.engines.cohort.chunk_sizes import ChunkSizer
from simdist._src.engines.cohort.gradients import GradientChunk, WorkerGradients
from simdist._src.engines.collective_ops import TreeSum
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.objective import Objective, Params
from simdist._src.worker.program.requests import Reduce, ReduceScatter
from simdist._src.worker.program.worker import PackFn, UsageHint

SumRequest: TypeAlias = "Reduce | ReduceScatter"
#: Returns the :class:`RequestCodec` for a request in the current step.
CoderFor: TypeAlias = Callable[[Any], RequestCodec]
_Served: TypeAlias = "dict[DeferredValue, RequestCodec]"
_Sums: TypeAlias = "dict[DeferredValue, tuple[Tensor, PayloadSize]]"


@dataclass(eq=False)
class DeferredValue:
    """A lazily computed per-worker value: a packed gradient buffer or the loss. Results are cached on the handle.

    Attributes:
        pack: The function that packs the gradients, or None for the loss.
        use: The reduction that the value will enter, ``"own"`` if per-worker values are needed, or None if unknown.
        sums: Cached sums ``[replicas or 1, shards or 1, ...]`` and per-worker payload sizes, keyed by :func:`_key`.
        own: The per-worker values ``[replicas, shards, ...]``, once materialized.
    """

    owner: DeferredGradients
    pack: PackFn | None
    use: UsageHint
    sums: dict[tuple[Any, ...], tuple[Tensor, PayloadSize]] = field(default_factory=dict)
    own: Tensor | None = None

    @property
    def dtype(self) -> torch.dtype:
        if self.pack is None:  # Losses are at least float32.
            return torch.promote_types(self.owner.dtype, torch.float32)
        return self.owner.dtype

    def sum_for(self, request: SumRequest, coder_for: CoderFor) -> tuple[Tensor, PayloadSize]:
        """Return this value summed over the mesh axis of ``request``, and the size of one worker's payload.

        The reduced axis is kept with size one. The sum has the codec's accumulation dtype.
        """
        return self.owner.compute_sum(self, request, coder_for)

    def release_sums(self) -> bool:
        """Drop the cached sums if only one reduction was announced, and return whether the caller now owns its sum."""
        is_single_use = isinstance(self.use, (Reduce, ReduceScatter))
        if is_single_use:
            self.sums.clear()
        return is_single_use

    def realize(self) -> Tensor:
        """Materialize the per-worker values, ``[replicas, shards, ...]``."""
        return self.owner.materialize(self)

    def for_chunk(self, chunk: GradientChunk) -> Tensor:
        """Return the packed gradients, or the losses, of the workers in ``chunk``."""
        return chunk.losses if self.pack is None else self.pack(chunk.gradients)


class DeferredGradients:
    """The gradients of many vectorized workers, computed lazily so that summing them need not store them all.

    Args:
        objective: The loss function and micro-batches, with these workers indexed from 0.
        params: Full parameters, ``[replicas or 1, shards or 1, ...]``.
        buffers: Model buffers, with the same leading axes.
        places: Rank of the first of these workers on each mesh axis, if they are only part of a larger mesh.
    """

    def __init__(
        self,
        mesh: MeshShape,
        objective: Objective,
        params: Params,
        buffers: Params,
        sizes: ChunkSizer,
        places: dict[str, int] | None = None,
    ) -> None:
        self.mesh = mesh
        self._work = WorkerGradients(mesh, objective, params, buffers, sizes)
        self._sizes = sizes
        self._averages: Sequence[Reduce] = ()
        self._has_buffers = bool(buffers)
        self._places = places or dict.fromkeys(("replicas", "shards", "workers"), 0)
        # Weak references, so that values whose handles were dropped are neither computed nor stored.
        self._registered: list[weakref.ref[DeferredValue]] = []
        self._started = False
        self._mean_loss: Tensor | None = None
        self.dtype = self._work.dtype

    def packed(self, pack: PackFn, use: UsageHint = None) -> DeferredValue:
        """Return a lazy ``pack(gradients)``. ``pack`` must be linear and address dimensions by negative indices."""
        return self._register(pack, use)

    def expect_averages(self, requests: Sequence[Reduce]) -> None:
        self._averages = requests

    def loss(self) -> DeferredValue:
        return self._register(None, None)

    def buffers(self) -> Params:
        """Return every worker's updated model buffers, ``[replicas, shards, ...]``."""
        if not self._has_buffers:
            return {}
        workers = range(self.mesh.workers)
        if any(worker not in self._work.updated_buffers for worker in workers):
            self._pass_over("workers", {}, [])
        grid = (self.mesh.replicas, self.mesh.shards)
        per_worker = [self._work.updated_buffers[worker] for worker in workers]
        return {
            name: torch.stack([buffers[name] for buffers in per_worker]).unflatten(0, grid) for name in per_worker[0]
        }

    def release(self) -> None:
        """Do nothing, since only packed values are stored."""

    def _register(self, pack: PackFn | None, use: UsageHint) -> DeferredValue:
        assert not self._started, "all values must be packed before the first one is computed"
        handle = DeferredValue(self, pack, use)
        self._registered.append(weakref.ref(handle))
        return handle

    def _live_handles(self) -> Iterable[DeferredValue]:
        return (handle for ref in self._registered if (handle := ref()) is not None)

    def compute_sum(
        self, handle: DeferredValue, request: SumRequest, coder_for: CoderFor
    ) -> tuple[Tensor, PayloadSize]:
        """Return the cached or newly computed sum of ``handle`` over the request's mesh axis, and its payload size."""
        coder = coder_for(request)
        is_diagnostic = coder.codec is None and request.axis.name == "workers"
        if handle.pack is None and is_diagnostic and self._mean_loss is not None:
            # Any earlier pass has already computed the mean loss.
            total = self._mean_loss * self.mesh.workers
            return total[None, None], PayloadSize.of(total, 0, total.nbytes)
        if (key := _key(coder)) not in handle.sums:
            served = {handle: coder}
            for other in self._live_handles():
                if isinstance(other.use, (Reduce, ReduceScatter)):
                    other_coder = coder_for(other.use)
                elif other.use is None and other.pack is not None and coder.is_elementwise_deterministic:
                    # No hint was given, so assume the same reduction as this request.
                    other_coder = coder
                else:
                    continue
                if other_coder.request.axis.name == request.axis.name and _key(other_coder) not in other.sums:
                    served.setdefault(other, other_coder)
            whole = [h for h in self._live_handles() if h.use == "own" and h.own is None]
            is_averaged = bool(self._averages) and self._are_lossless(map(coder_for, self._averages))
            self._pass_over(request.axis.name, served, whole, is_averaged)
        return handle.sums[key]

    def materialize(self, handle: DeferredValue) -> Tensor:
        """Return every worker's value of ``handle``, ``[replicas, shards, ...]``, computing it if necessary."""
        if handle.own is None:
            self._pass_over(
                "workers", {}, [h for h in self._live_handles() if h.use in (None, "own") and h.own is None]
            )
        if handle.own is None:  # Only the sum was requested, so the pass above skipped the per-worker gradients.
            self._pass_over("workers", {}, [handle])
        assert handle.own is not None
        return handle.own

    def _are_lossless(self, coders: Iterable[RequestCodec]) -> bool:
        return all(coder.codec is None or coder.codec.lossless(self.dtype) for coder in coders)

    def _pass_over(self, axis: str, served: _Served, whole: list[DeferredValue], is_averaged: bool = False) -> None:
        """Compute all gradients once, summing the ``served`` values over ``axis`` and keeping ``whole`` unsummed.

        ``is_averaged`` says that the replicas' sums over shards enter nothing but their exact mean.
        """
        self._started = True
        groups = list(dict.fromkeys(self.mesh.group(axis, worker) for worker in range(self.mesh.workers)))
        may_join = self._work.objective.joins and not whole and self._are_lossless(served.values())
        while True:
            try:
                if may_join and is_averaged and axis == "shards" and self._work.params_identical("workers"):
                    sums = self._sum_joined([range(self.mesh.workers)], served, 1 / self.mesh.replicas)
                elif may_join and self._work.params_identical(axis):
                    sums = self._sum_joined(groups, served)
                else:
                    sums = self._sum_separately(axis, groups, served, whole)
                break
            except torch.OutOfMemoryError:
                # Other processes may have taken memory since it was measured. A pass has no effect but its result.
                if not self._sizes.shrink():
                    raise
        for handle, coder in served.items():
            total, sent = sums.pop(handle)
            handle.sums[_key(coder)] = total.unsqueeze(0 if axis == "replicas" else 1), sent

    def _sum_joined(self, groups: Sequence[Sequence[int]], served: _Served, weight: float = 1.0) -> _Sums:
        """Return each value's sums ``[groups, ...]`` times ``weight``, from passes over concatenated batches."""
        losses = []
        totals: dict[DeferredValue, Tensor] = {}
        done = 0
        for chunk in self._work.iter_sums(groups, weight):
            losses.append(chunk.losses.sum(0))
            for handle in served:
                _store_sums(totals, handle, done, len(groups), handle.for_chunk(chunk))
            done += len(chunk.losses)
            del chunk  # the next pass needs the memory
        self._mean_loss = torch.stack(losses).sum(0) / (weight * self.mesh.workers)
        return {h: (totals[h], coder.contribution(totals[h][0], GroupRanks([0]))[1]) for h, coder in served.items()}

    def _sum_separately(
        self, axis: str, groups: Sequence[Sequence[int]], served: _Served, whole: list[DeferredValue]
    ) -> _Sums:
        """Return each value's sums ``[groups, ...]`` of the workers' encoded values, and store those of ``whole``."""
        losses = []
        totals: dict[DeferredValue, Tensor] = {}
        sent: dict[DeferredValue, PayloadSize] = {}
        for group_index, group in enumerate(groups):
            trees = {handle: TreeSum(len(group)) for handle in served}
            offset = 0
            for chunk in self._work.iter_sums([(worker,) for worker in group]):
                losses.append(chunk.losses.sum(0))
                positions = range(offset, offset + len(chunk.losses))
                for handle, coder in served.items():
                    ranks = range(positions.start + self._places[axis], positions.stop + self._places[axis])
                    value, sent[handle] = coder.contribution(handle.for_chunk(chunk), GroupRanks(ranks, 1, 0))
                    trees[handle].add(value)
                for handle in whole:
                    self._store_per_worker(handle, [group[i] for i in positions], handle.for_chunk(chunk))
                offset = positions.stop
            for handle, tree in trees.items():
                _store_sums(totals, handle, group_index, len(groups), tree.total().unsqueeze(0))
        self._mean_loss = torch.stack(losses).sum(0) / self.mesh.workers
        return {handle: (totals[handle], sent[handle]) for handle in served}

    def _store_per_worker(self, handle: DeferredValue, workers: list[int], values: Tensor) -> None:
        grid = (self.mesh.replicas, self.mesh.shards)
        if len(workers) == self.mesh.workers:  # a plain copy is faster than an indexed one
            handle.own = values.clone(memory_format=torch.contiguous_format).view(*grid, *values.shape[1:])
            return
        if handle.own is None:
            handle.own = values.new_empty((*grid, *values.shape[1:]))
        # Indexing with a list would copy it to the device, and wait for that.
        stride = workers[1] - workers[0] if len(workers) > 1 else 1
        handle.own.flatten(0, 1)[workers[0] : workers[-1] + 1 : stride] = values


def _store_sums(
    totals: dict[DeferredValue, Tensor], handle: DeferredValue, first: int, groups: int, sums: Tensor
) -> None:
    """Store some process groups' sums in a preallocated tensor from index ``first``, avoiding a large concatenation."""
    if len(sums) == groups:
        totals[handle] = sums
        return
    if handle not in totals:
        totals[handle] = sums.new_empty((groups, *sums.shape[1:]))
    totals[handle][first : first + len(sums)] = sums


def _key(coder: RequestCodec) -> tuple[Any, ...]:
    """Return the cache key of a sum: its mesh axis, its codec and any request fields that affect the encoding."""
    request = coder.request
    codec = coder.codec.label if coder.codec else ""
    if coder.is_elementwise_deterministic:
        return request.axis.name, codec
    return request.axis.name, codec, type(request), getattr(request, "dim", None), request.label
