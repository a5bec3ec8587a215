"""Gradient computation for many workers at once: on concatenated batches if possible, otherwise per worker.

* If batches can be concatenated (:attr:`Objective.joins`) and only the sum is needed, workers with identical parameters
share one ordinary backward pass over their concatenated batches, a chunk of workers at a time.
* Per-worker gradients take one backward pass each, as on the ``inline`` engine. If the objective is vectorizable and a
pass is small enough for overhead to dominate, ``torch.func.vmap`` computes a chunk of workers at once. An objective
can replace ``vmap`` with its own :attr:`Objective.stacked_loss`, which then serves chunks of any size.

Chunk sizes follow from the activation memory of one worker's forward pass, which is measured once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from simdist.engines.cohort.chunked_collective_inputs import scale_budget
from simdist.engines.forward_backward import (
    accumulate_gradient,
    append_usage_flags,
    compute_gradients,
    fill_missing_gradients,
    make_autograd_leaves,
    run_micro_batch,
    scale_for_accumulation,
    sum_losses,
    upcast_loss,
)
from simdist.errors import RunError
from simdist.program import MeshShape
from simdist.program.objective import MicroBatch, Objective, Params
from simdist.program.saved_tensors import hook_saved_tensors

#: Activation budget in bytes for one concatenated backward pass. Matmuls reach full speed well below it.
CONCAT_BYTES = 128 * 2**20
#: Memory budget in bytes for one vmap chunk. For a 1M-parameter decoder with 128 tokens per worker, vmap over 8 workers
#: took 0.91 times as long as separate passes. With 1,024 tokens it was at least 1/7 slower at every chunk size.
VMAP_BYTES = 128 * 2**20


class ChunkSizer:
    """The policy for how many workers' gradients are computed at a time.

    Args:
        chunk: A fixed number of workers, or None to derive it from a memory budget.
    """

    def __init__(self, chunk: int | None = None) -> None:
        self.chunk = chunk
        self._kept: dict[tuple[Any, ...], int] = {}

    def activation_bytes(self, objective: Objective, params: Params, micro: MicroBatch) -> int:
        """Return the bytes that a forward pass saves for backward, excluding parameters.

        The result is cached by batch shapes and dtypes, which are the same for all workers.
        """
        signature = tuple((x.shape, x.dtype) for x in tree_leaves(micro.data) if isinstance(x, Tensor))
        if signature not in self._kept:
            leaves = make_autograd_leaves(objective, params)
            param_storages = {x.untyped_storage().data_ptr() for x in leaves.values()}
            saved: dict[int, int] = {}
            # A batch may be a view of the whole dataset, which is in memory anyway.
            batch = [(x, x.untyped_storage()) for x in tree_leaves(micro.data) if _is_dense(x)]
            slices = {storage.data_ptr(): x.nbytes for x, storage in batch if storage.nbytes() > 4 * x.nbytes}

            def note(x: Tensor) -> Tensor:
                storage = x.untyped_storage()
                if storage.data_ptr() not in param_storages:
                    saved[storage.data_ptr()] = slices.get(storage.data_ptr(), storage.nbytes())
                return x

            # Keep the loss alive until counting is done, so that no storage address is reused.
            with objective.around(micro.draw), hook_saved_tensors(note):
                value = objective.run(leaves, {}, micro)
            self._kept[signature] = sum(saved.values())
            del value
        return self._kept[signature]

    def concat_chunk_size(self, kept: int, params: Params) -> int:
        """Return how many workers' batches to concatenate, given one worker's activation bytes (``kept``)."""
        return self.chunk or max(1, scale_budget(CONCAT_BYTES, next(iter(params.values()))) // max(1, kept))

    def vmap_chunk_size(self, kept: int, params: Params) -> int:
        """Return how many workers to ``vmap`` at once (1: no ``vmap``), given each one's activation bytes ``kept``."""
        size = sum(x.numel() * x.element_size() for x in params.values())
        # Three copies: the gradients, their packed buffer and the encoder's output.
        return self.chunk or max(1, scale_budget(VMAP_BYTES, next(iter(params.values()))) // (kept + 3 * size))


def _is_dense(x: object) -> bool:
    return isinstance(x, Tensor) and x.layout == torch.strided


class GradientChunk(NamedTuple):
    """Gradients and losses for a chunk of workers: either per worker, ``[workers, ...]``, or summed over the chunk."""

    gradients: Params
    losses: Tensor


class WorkerGradients:
    """Gradient computation for any subset of the workers whose parameters are stacked in ``params``.

    Args:
        params: Full parameters, ``[replicas or 1, shards or 1, ...]``.
        buffers: Model buffers, with the same leading axes.

    Attributes:
        updated_buffers: Updated model buffers of the workers whose passes have run.
    """

    def __init__(
        self, mesh: MeshShape, objective: Objective, params: Params, buffers: Params, sizes: ChunkSizer
    ) -> None:
        self.objective = objective
        self.updated_buffers: dict[int, Params] = {}
        self._mesh = mesh
        self._params = params
        self._buffers = buffers
        self._sizes = sizes

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the gradients."""
        return self.objective.accumulation_dtype or next(iter(self._params.values())).dtype

    def params_identical(self, axis: str) -> bool:
        """Return whether all ranks of each group along ``axis`` have identical parameters."""
        return all(
            (axis == "replicas" or x.shape[1] == 1) and (axis == "shards" or x.shape[0] == 1)
            for x in self._params.values()
        )

    def compute_summed(self, workers: Sequence[int]) -> GradientChunk:
        """Return the summed gradients and loss of workers with identical parameters, by concatenating batches."""
        assert self.objective.joins
        assert not self._buffers, "batches cannot be concatenated if the model updates buffers"
        params = self._at_worker(self._params, workers[0])
        total: Params = {}
        losses = []
        step = self._sizes.concat_chunk_size(self._kept(workers[0], params), params)
        for first in range(0, len(workers), step):
            members = workers[first : first + step]
            for micro_index, micro in enumerate(self._joined_batches(members)):
                if self.objective.verify_joins:
                    self._verify_joined_loss(params, members, micro_index, micro)
                # Each worker's loss is a mean over its examples, and all workers have equal batch sizes.
                result = run_micro_batch(self.objective, params, {}, micro, len(members))
                losses.append(upcast_loss(result.loss))
                for name, grad in result.gradients.items():
                    accumulate_gradient(total, name, grad, self.objective)
        return GradientChunk(
            fill_missing_gradients(total, self.objective, params),
            append_usage_flags(sum_losses(losses), total, self.objective),
        )

    def iter_per_worker(self, workers: Sequence[int]) -> Iterator[GradientChunk]:
        """Yield per-worker gradients in order, one chunk at a time."""
        step = 1
        if self.objective.vectorises:
            params = self._at_worker(self._params, workers[0])
            step = self._sizes.vmap_chunk_size(self._kept(workers[0], params), params)
        for first in range(0, len(workers), step):
            members = workers[first : first + step]
            vectorize = len(members) > 1 or self.objective.stacked_loss is not None
            yield self._vectorized(members) if vectorize else self._single(members[0])

    def _single(self, worker: int) -> GradientChunk:
        params, buffers = (self._at_worker(values, worker) for values in (self._params, self._buffers))
        result = compute_gradients(self.objective, params, buffers, worker)
        self.updated_buffers[worker] = result.buffers
        gradients = {name: x.unsqueeze(0) for name, x in result.gradients.items()}
        return GradientChunk(gradients, result.loss.unsqueeze(0))

    def _vectorized(self, workers: Sequence[int]) -> GradientChunk:
        """Run one vectorized forward pass per micro-batch, and differentiate the sum of the workers' losses.

        Every worker has its own slice of each autograd leaf, so the gradient of the sum holds the per-worker gradients.
        ``torch.func.grad`` would take half as long again, because it also records the graph of its backward pass.
        """
        stacked_loss = self.objective.stacked_loss
        params: Params = {}
        dims: dict[str, int | None] = dict.fromkeys(self._params, 0)
        for name, x in self._params.items():
            trainable = self.objective.requires_grad(name)
            if workers == range(self._mesh.workers) and x.shape[0] * x.shape[1] == len(workers):
                value = x.flatten(0, 1).contiguous()
            elif x.shape[0] * x.shape[1] > 1:
                value = torch.stack([self._at(x, worker) for worker in workers])
            elif trainable or stacked_loss is not None:
                value = x[0].expand(len(workers), *x.shape[2:])
            else:
                value = x[0, 0]
                dims[name] = None
            params[name] = value.detach().requires_grad_(trainable)
        leaves = {name: x for name, x in params.items() if x.requires_grad}
        batches = [self.objective.batches(worker) for worker in workers]

        def loss(params: Params, data: tuple[Tensor, ...]) -> Tensor:
            # Vectorized passes use no random numbers, so any worker's RNG key works.
            return self.objective.run(params, {}, MicroBatch(data, batches[0][0].draw))[0]

        compute_losses = stacked_loss or torch.func.vmap(loss, in_dims=(dims, 0))
        total: Params = {}
        losses = []
        for micros in zip(*batches, strict=True):
            data = tuple(torch.stack(parts) for parts in zip(*(micro.data for micro in micros), strict=True))
            values = scale_for_accumulation(compute_losses(params, data), self.objective)
            losses.append(upcast_loss(values))
            gradients = torch.autograd.grad(values.sum(), list(leaves.values()), allow_unused=True)
            for name, grad in zip(leaves, gradients, strict=True):
                if grad is not None:
                    accumulate_gradient(total, name, grad, self.objective)
        return GradientChunk(fill_missing_gradients(total, self.objective, leaves), sum_losses(losses))

    def _loss(self, params: Params, micro: MicroBatch) -> Tensor:
        with self.objective.around(micro.draw):
            return self.objective.run(params, {}, micro)[0]

    def _verify_joined_loss(self, params: Params, workers: Sequence[int], number: int, joined: MicroBatch) -> None:
        """Verify that the loss of a concatenated micro-batch equals the mean of the workers' individual losses.

        Raises:
            RunError: If it does not, although the workload declares that batches may be concatenated (``joins``).
        """
        with torch.no_grad():
            losses = [self._loss(params, self.objective.batches(worker)[number]).double() for worker in workers]
            joined_loss = self._loss(params, joined)
        mean = torch.stack(losses).mean()
        got = joined_loss.double()
        # Covers rounding in sums of a few thousand terms, far below the effect of masking or reweighting.
        tolerance = {torch.float64: 1e-10, torch.float32: 3e-5}.get(joined_loss.dtype, 3e-2)
        if torch.isfinite(mean) and not torch.isclose(got, mean, rtol=tolerance, atol=tolerance):
            raise RunError(
                "workload.joins declares that the loss of concatenated batches is the mean of their losses, but the "
                f"mean loss of {len(workers)} workers is {mean.item():.9g} and their concatenated batch gives "
                f"{got.item():.9g}; set workload.joins: false to differentiate each worker's loss separately"
            )

    def _joined_batches(self, workers: Sequence[int]) -> Iterator[MicroBatch]:
        """Yield each micro-batch concatenated over ``workers``."""
        for micros in zip(*(self.objective.batches(worker) for worker in workers), strict=True):
            data = tree_map(lambda *parts: torch.cat(parts), *(micro.data for micro in micros))
            yield MicroBatch(data, micros[0].draw)

    def _kept(self, worker: int, params: Params) -> int:
        if self._sizes.chunk is not None:
            return 0
        return self._sizes.activation_bytes(self.objective, params, self.objective.batches(worker)[0])

    def _at_worker(self, values: Params, worker: int) -> Params:
        return {name: self._at(x, worker) for name, x in values.items()}

    def _at(self, x: Tensor, worker: int) -> Tensor:
        r, f = divmod(worker, self._mesh.shards)
        return x[r if x.shape[0] > 1 else 0, f if x.shape[1] > 1 else 0]
