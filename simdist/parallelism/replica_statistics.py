"""Statistics over independently training replicas, for evaluation. They cost no bytes or simulated time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from simdist.parallelism.layout import Values
from simdist.program import Worker
from simdist.program.offers import uniform


async def average_buffers(worker: Worker, buffers: Values) -> Values:
    """Return the mean over replicas of shard 0's buffers. Integer buffers, such as counters, come from replica 0."""
    mesh = worker.mesh.measuring()
    averaged = {}
    for name, x in buffers.items():
        mean = await (mesh.replicas.mean(x) if x.is_floating_point() else mesh.replicas.broadcast(x, 0))
        averaged[name] = await mesh.shards.broadcast(mean, 0)
    return averaged


def average_pushed_buffers(pushed: Mapping[str, Values]) -> Values:
    """Return the mean of the buffers that a server holds, given by sender. Integer buffers come from the first."""
    every = list(pushed.values())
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
    deviations, squares = [], []
    for shard in shards:
        x = shard.flatten(lead).to(torch.promote_types(shard.dtype, torch.float32))
        mean = await mesh.replicas.mean(x)
        deviations.append(torch.linalg.vector_norm(x - mean, dim=-1).double().square())
        squares.append(torch.linalg.vector_norm(mean, dim=-1).double().square())
    deviation = await mesh.shards.sum(await mesh.replicas.mean(sum(deviations[1:], deviations[0])))
    square = await mesh.shards.sum(sum(squares[1:], squares[0]))
    deviation, square = await mesh.stages.sum(deviation), await mesh.stages.sum(square)
    drift: Tensor = torch.where(deviation > 0, deviation / square, 0.0).sqrt()
    return drift
