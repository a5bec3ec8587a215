"""Statistics over independently training replicas, for evaluation. They cost no bytes or simulated time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from simdist._src.training.aggregation.coordinatewise import Median
from simdist._src.training.parallelism.layout import Values
from simdist._src.worker.program import Worker
from simdist._src.worker.program.offers import uniform


async def average_buffers(worker: Worker, buffers: Values, robust: bool = False) -> Values:
    """Return the mean over replicas of shard 0's buffers, or the median if ``robust``. Integers come from replica 0."""
    mesh = worker.mesh.measuring()
    lead = worker.ops.alike(torch.zeros(())).ndim
    averaged = {}
    for name, x in buffers.items():
        if robust and x.is_floating_point() and x.numel():
            flat = x.reshape(*x.shape[:lead], -1)
            mean = compute_median((await mesh.replicas.all_gather(flat, -1)).unflatten(-1, (-1, flat.shape[-1])))
            mean = mean.reshape((*mean.shape[:lead], *x.shape[lead:]))
        else:
            mean = await (mesh.replicas.mean(x) if x.is_floating_point() else mesh.replicas.broadcast(x, 0))
        averaged[name] = await mesh.shards.broadcast(mean, 0)
    return averaged


def compute_median(rows: Tensor) -> Tensor:
    """Return the elementwise median of the buffers ``[..., replicas, length]``.

    It stands in for every robust aggregator: it tolerates any minority, and has no radius in units of the gradient.
    """
    return Median().middle(rows.sort(-2).values)


def average_models(models: Iterable[Values]) -> Values:
    """Return the mean of parameters or buffers that one worker holds. Integer buffers come from the first."""
    every = list(models)
    return {
        name: torch.stack([buffers[name] for buffers in every]).mean(0) if x.is_floating_point() else x
        for name, x in (every[0] if every else {}).items()
    }


@uniform
async def measure_replica_drift(worker: Worker, shards: Sequence[Tensor]) -> Tensor:
    """Return the consensus distance ``sqrt(mean_i ||x_i - mean||^2)`` of the replicas' parameters, over ``||mean||``.

    Args:
        shards: This worker's shards of the parameters, of any shapes.
    """
    mesh = worker.mesh.measuring()
    lead = worker.ops.alike(torch.zeros(())).ndim
    deviations = []
    squares = []
    for shard in shards:
        x = shard.flatten(lead).to(torch.promote_types(shard.dtype, torch.float32))
        mean = await mesh.replicas.mean(x)
        deviations.append(torch.linalg.vector_norm(x - mean, dim=-1).double().square())
        squares.append(torch.linalg.vector_norm(mean, dim=-1).double().square())
    deviation = await mesh.shards.sum(await mesh.replicas.mean(sum(deviations[1:], deviations[0])))
    square = await mesh.shards.sum(sum(squares[1:], squares[0]))
    deviation = await mesh.stages.sum(deviation)
    square = await mesh.stages.sum(square)
    drift: Tensor = torch.where(deviation > 0, deviation / square, 0.0).sqrt()
    return drift
