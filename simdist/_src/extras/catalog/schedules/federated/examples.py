"""A client's examples by index, for methods that score, order or clip them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from simdist._src.base.errors import InputError
from simdist._src.models.data.shards import DataShards
from simdist._src.models.rng import sample_indices
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.local_step import GradientTransform
from simdist._src.training.parallelism.privacy.per_example import split_batch, sum_clipped_gradients
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, Objective, RngKey


class ClientExamples:
    """All examples of a client's data shard, for a replica of one worker.

    Without ``workload.partition``, and for text, a client has no set of examples of its own. Those of its ordinary
    batches in ``steps`` then stand in, as they do in a plan.
    """

    def __init__(self, job: Job, client: int, steps: range) -> None:
        self._job, self._client, self._steps, self._shards = job, client, steps, _find_shards(job)
        self._batches: dict[int, list[Any]] = {}

    def __len__(self) -> int:
        if self._shards is None:
            return len(self._steps) * self._job.accumulate * self._job.micro_batch
        return int(self._shards.lengths[self._client])

    def load(self, indices: Sequence[int], slot: int, step: int) -> Any:
        """Return a batch of the examples at ``indices``. ``slot`` and ``step`` seed any augmentation."""
        if self._shards is None:
            return tree_map(_concatenate, *(self._draw(index) for index in indices))
        return self._shards.read(self._shards.lengths[: self._client].sum() + np.array(indices), slot, step)

    def sample_from(self, indices: Tensor) -> GradientTransform:
        """Return a transform for :meth:`Replica.with_transform` that samples the batches from these examples."""
        return _Subset(self._job, self, indices)

    async def score(self, worker: Worker, params: Values, buffers: Values) -> Tensor:
        """Return each example's loss in evaluation mode, ``[examples]``, and simulate the forward passes."""
        job, like = self._job, next(iter(params.values()))
        await job.simulate_passes(worker, "scoring", len(self) / job.micro_batch)
        if like.is_meta:
            return like.new_empty(len(self))
        params = {name: job.precision.computing(x) for name, x in params.items()}
        with torch.no_grad():
            return torch.stack([job.task.evaluate_batch(params, buffers, batch) for batch in self._load_each()])

    async def average_clipped_gradients(
        self, worker: Worker, params: Values, clip: float | Tensor, baseline: Values | None = None
    ) -> tuple[Values, Tensor]:
        """Return the mean of the examples' gradients, each clipped to the norm ``clip``, and their mean loss.

        As under ``privacy``, a gradient is timed as a forward and two backward passes.

        Args:
            baseline: Other parameters. Each example's gradient there is subtracted before clipping.
        """
        job, like, draw = self._job, next(iter(params.values())), RngKey(self._client, self._steps[0])
        passes = (1 if baseline is None else 2) * len(self) / job.micro_batch
        await job.simulate_passes(worker, "per-example gradients", passes, 2 * passes)
        zeros = {p.name: torch.zeros_like(params[p.name]) for unit in job.task.units for p in unit.params if p.moves}
        if like.is_meta:
            return zeros, like.new_empty(())
        objective, examples = job.objective(draw.step), self._load_each()
        with objective.around(draw):
            sums, loss = sum_clipped_gradients(objective, params, examples, draw, float(clip), baseline)
        return zeros | {name: (x / len(self)).to(like.dtype) for name, x in sums.items()}, loss

    @staticmethod
    def review(job: Job) -> list[str]:
        """Return a warning if batches stand in for the clients' examples."""
        note = (
            "schedule: the batches of a round stand in for all of a client's examples, in values and in compute time; "
            "the full method needs a run, not a plan, with workload.partition and data other than running text"
        )
        return [note] if _find_shards(job) is None else []

    def _load_each(self) -> list[Any]:
        return [self.load([index], index, self._steps[0]) for index in range(len(self))]

    def _draw(self, index: int) -> Any:
        job, client = self._job, self._client
        batch, row = divmod(index, job.micro_batch)
        if batch not in self._batches:
            position, micro = divmod(batch, job.accumulate)
            slot = (client + 1) * job.accumulate + micro
            self._batches[batch] = split_batch(job.task.shard_batch(client, slot, self._steps[position]))
        return self._batches[batch][row]


@dataclass(frozen=True, eq=False)
class _Subset(GradientTransform):
    job: Job
    examples: ClientExamples
    indices: Tensor

    def adapt(self, objective: Objective, step: int, micros: Sequence[int], data_shard: int | None) -> Objective:
        def sample(slot: int) -> MicroBatch:
            size = self.job.micro_batch
            draws = sample_indices(self.job.seed, "batch", step, slot * size, size, len(self.indices))
            return MicroBatch(self.examples.load(self.indices.cpu()[draws].tolist(), slot, step), RngKey(slot, step))

        return objective.override(batches=lambda worker: [sample(worker * objective.count + i) for i in micros])


def _find_shards(job: Job) -> DataShards | None:
    shards = job.task.data_shards
    return shards if shards is not None and shards.window == 1 else None


def _concatenate(*parts: Any) -> Any:
    if len(parts) == 1:
        return parts[0]
    if not all(isinstance(x, Tensor) and x.ndim and x.shape == parts[0].shape for x in parts):
        raise InputError("workload.partition: got null for batches that cannot be regrouped; expected one, such as iid")
    return torch.cat(parts)
