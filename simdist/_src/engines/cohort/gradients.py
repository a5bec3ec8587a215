"""Gradient computation for many workers at once: on concatenated batches if possible, otherwise per worker.

* If batches can be concatenated (:attr:`Objective.joins`) and only the sum is needed, workers with identical parameters
share one ordinary backward pass over their concatenated batches, a chunk of workers at a time.
* Separate gradients, of single workers or of such groups, take one backward pass each, as on the ``inline`` engine. If
the objective is vectorizable and several passes fit the memory budget, ``torch.func.vmap`` computes them at once. An
objective can replace ``vmap`` with its own :attr:`Objective.stacked_loss`, which then also serves a single worker.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from simdist._src.base.errors import RunError
from simdist._src.engines.cohort.chunk_sizes import ChunkSizer, count_examples, may_split
from simdist._src.engines.forward_backward import (
    accumulate_gradient,
    append_usage_flags,
    compute_gradients,
    fill_missing_gradients,
    run_micro_batch,
    scale_for_accumulation,
    sum_losses,
    upcast_loss,
)
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.objective import MicroBatch, Objective, Params


class GradientChunk(NamedTuple):
    """The gradients ``[groups, ...]`` and losses ``[groups]`` of some groups of workers, summed over each group."""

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

    def iter_sums(self, groups: Sequence[Sequence[int]], weight: float = 1.0) -> Iterator[GradientChunk]:
        """Yield the sums over equally large ``groups`` of workers in order, a chunk of groups at a time.

        The members of a group must have identical parameters and batches that can be concatenated. ``weight`` scales
        the sum of a single such group.
        """
        members = len(groups[0])
        step = 1
        fitting = 1.0
        if self.objective.vectorises or members > 1 or self.objective.splits:
            params = self._at_worker(self._params, groups[0][0])
            kept = self._kept(groups[0][0], params)
            fitting = self._sizes.concat_chunk_size(kept, params)
            fitting = fitting if may_split(self.objective, params) else max(1, fitting)
            step = self._sizes.vmap_chunk_size(kept, params, members) if self.objective.vectorises else 1
        for first in range(0, len(groups), step):
            chunk = groups[first : first + step]
            if len(chunk) == 1 and (members > 1 or fitting < 1):
                yield self._concatenated(chunk[0], fitting, weight)
            elif len(chunk) > 1 or self.objective.stacked_loss is not None:
                yield self._vectorized(chunk)
            else:
                yield self._single(chunk[0][0])

    def _concatenated(self, workers: Sequence[int], fitting: float, weight: float) -> GradientChunk:
        """Sum the gradients of ``workers`` in ordinary passes, each over the batches of at most ``fitting`` workers."""
        assert self.objective.joins
        assert not self._buffers, "batches cannot be concatenated if the model updates buffers"
        params = self._at_worker(self._params, workers[0])
        total: Params = {}
        losses = []
        for micro, share in self._iter_passes(workers, params, fitting):
            # Each worker's loss is a mean over its examples, and all workers have equal batch sizes.
            loss, gradients, _ = run_micro_batch(self.objective, params, {}, micro, share * weight)
            losses.append(upcast_loss(loss))
            for name in list(gradients):
                accumulate_gradient(total, name, gradients.pop(name), self.objective)
        loss = append_usage_flags(sum_losses(losses), total, self.objective)
        total = fill_missing_gradients(total, self.objective, params)
        return GradientChunk({name: x.unsqueeze(0) for name, x in total.items()}, loss.unsqueeze(0))

    def _iter_passes(
        self, workers: Sequence[int], params: Params, fitting: float
    ) -> Iterator[tuple[MicroBatch, float]]:
        """Yield the batch of each pass, and the number of workers' micro-batches that it holds."""
        step = _even_out(len(workers), fitting)
        for first in range(0, len(workers), step):
            members = workers[first : first + step]
            for number, micro in enumerate(self._joined_batches(members)):
                if self.objective.verify_joins:
                    self._verify_joined_loss(params, members, number, micro)
                if fitting >= 1:
                    yield micro, len(members)
                    continue
                examples = count_examples(micro)
                for part in zip(*(x.split(_even_out(examples, fitting * examples)) for x in micro.data), strict=True):
                    yield micro._replace(data=part), len(part[0]) / examples

    def _single(self, worker: int) -> GradientChunk:
        params, buffers = (self._at_worker(values, worker) for values in (self._params, self._buffers))
        result = compute_gradients(self.objective, params, buffers, worker)
        self.updated_buffers[worker] = result.buffers
        gradients = {name: x.unsqueeze(0) for name, x in result.gradients.items()}
        return GradientChunk(gradients, result.loss.unsqueeze(0))

    def _vectorized(self, groups: Sequence[Sequence[int]]) -> GradientChunk:
        """Run one vectorized forward pass per micro-batch, and differentiate the sum of the groups' losses.

        Every group has its own slice of each autograd leaf, so the gradient of the sum holds the separate gradients.
        ``torch.func.grad`` would take half as long again, because it also records the graph of its backward pass.
        """
        stacked_loss = self.objective.stacked_loss
        workers = [group[0] for group in groups]
        params: Params = {}
        dims: dict[str, int | None] = dict.fromkeys(self._params, 0)
        for name, x in self._params.items():
            trainable = self.objective.requires_grad(name)
            if x.shape[0] * x.shape[1] == len(workers) and self._are_in_order(x, workers):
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
        batches = [self.objective.batches(worker) for group in groups for worker in group]

        def loss(params: Params, data: tuple[Tensor, ...]) -> Tensor:
            # Vectorized passes use no random numbers, so any worker's RNG key works.
            return self.objective.run(params, {}, MicroBatch(data, batches[0][0].draw))[0]

        compute_losses = stacked_loss or torch.func.vmap(loss, in_dims=(dims, 0))
        total: Params = {}
        losses = []
        for micros in zip(*batches, strict=True):
            columns = zip(*(micro.data for micro in micros), strict=True)
            data = tuple(torch.stack(parts).view(len(groups), -1, *parts[0].shape[1:]) for parts in columns)
            with self.objective.compiling() if stacked_loss else nullcontext():
                values = scale_for_accumulation(compute_losses(params, data), self.objective)
            values = values * len(groups[0]) if len(groups[0]) > 1 else values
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
        if x.shape[0] == x.shape[1] == 1:
            return x.view(x.shape[2:])
        return x[self._locate(x, worker)]

    def _locate(self, x: Tensor, worker: int) -> tuple[int, int]:
        replica, shard = divmod(worker, self._mesh.shards)
        return replica if x.shape[0] > 1 else 0, shard if x.shape[1] > 1 else 0

    def _are_in_order(self, x: Tensor, workers: Sequence[int]) -> bool:
        """Return whether entry i of the flattened worker axes of ``x`` belongs to ``workers[i]``."""
        return all(self._locate(x, worker) == divmod(i, x.shape[1]) for i, worker in enumerate(workers))


def _even_out(count: int, limit: float) -> int:
    """Return the size of nearly equal parts of ``count`` items, as few as possible with at most ``limit`` items each.

    >>> _even_out(8, 7.5), _even_out(7, 3), _even_out(8, 0.2)
    (4, 3, 1)
    """
    return math.ceil(count / math.ceil(count / max(1, int(limit))))
