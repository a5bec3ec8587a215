"""Weights that turn the mean of the micro-batches' losses into the mean over all labeled tokens of a step.

If a step has N labeled tokens in M micro-batches, a micro-batch with n of them has the weight n M / N, as in
transformers' Trainer with ``average_tokens_across_devices``. Computing N takes an all-reduce of one int64 over the
shards, and then another over the replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from simdist._src.training.aggregation.robust import RobustAggregator
from simdist._src.training.parallelism.job import Job
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, MicroBatchResult, Objective, Params


@dataclass(frozen=True)
class LabelWeights:
    """A loss weight for each micro-batch, by its global index, so that all labeled tokens of a step count equally."""

    by_slot: Mapping[int, float] = field(default_factory=dict)

    def scale(self, loss: Tensor, micro: MicroBatch) -> Tensor:
        """Scale ``loss`` (or its gradient) by ``micro``'s label count relative to the mean count, if that is known."""
        weight = self.by_slot.get(micro.draw.slot)
        # Adding 0.0 turns UNLABELED_LOSS (-0.0) into 0.0: the weights already exclude such a batch from the mean.
        return loss if weight is None else loss * weight + 0.0

    def apply(self, objective: Objective) -> Objective:
        """Return ``objective`` with each micro-batch's loss weighted in proportion to its number of labeled tokens."""

        def differentiate(
            params: Params, buffers: Params, micro: MicroBatch, part: Callable[[Tensor], Tensor]
        ) -> MicroBatchResult:
            assert objective.differentiate is not None
            return objective.differentiate(params, buffers, micro, lambda loss: part(self.scale(loss, micro)))

        if not self.by_slot:
            return objective
        return objective.override(differentiate=differentiate, compiling=objective.compiling)


async def weigh_labels(
    job: Job, worker: Worker, step: int, data_shard: int | None, owner: int | None = None
) -> LabelWeights:
    """All-reduce the label counts of ``step``; return micro-batch loss weights under which all labels count equally.

    ``data_shard`` selects another dataset partition. ``owner`` selects another rank's batches.

    All weights are 1 if the task does not count labels. Differential privacy also keeps all weights at 1, because it
    must limit each example's influence. A robust aggregator (e.g. a median) must limit each worker's influence. Counts
    therefore stay within each replica if replicas aggregate robustly, and within each rank if FSDP ranks do.
    """
    if (counter := job.task.label_counter) is None or job.privacy is not None:
        return LabelWeights()
    counts: dict[int, dict[int, int]] = {}

    def count_labels(index: int) -> Tensor:
        micros = job.objective(step, range(job.accumulate), data_shard).batches(index if owner is None else owner)
        counts[index] = {micro.draw.slot: counter.count(micro.data) for micro in micros}
        return torch.tensor([sum(counts[index].values())], device=counter.device)

    planned = counter.device.type == "meta"
    totals = torch.zeros(1, dtype=torch.int64, device="meta") if planned else worker.ops.each(count_labels)
    shape = totals.shape
    mesh = worker.labelled("label_count", "labels", "packed", "int64").mesh
    batches = job.accumulate
    for axis, method in ((mesh.shards, job.compressions.shards), (mesh.replicas, job.compressions.replicas)):
        if isinstance(method, RobustAggregator):
            break
        totals = worker.ops.realize(await axis.sum(totals))
        batches *= axis.size
    if planned:
        return LabelWeights()
    workers = zip(counts.values(), totals.expand(shape).flatten().tolist(), strict=True)
    return LabelWeights(
        {slot: n * batches / total for counted, total in workers if total for slot, n in counted.items()}
    )
