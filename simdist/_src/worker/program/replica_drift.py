"""A diagnostic for the drift between workers' copies of a tensor. It costs no bytes or simulated time."""

from __future__ import annotations

from typing import Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.worker.program.worker import Worker


class DriftStats(NamedTuple):
    """The norm of the cross-worker mean of a tensor, and the workers' relative deviation from that mean.

    Both fields have the shape of the measured tensor without the dimensions that the norm reduces.

    Attributes:
        norm: Frobenius norm of the mean over workers.
        drift: Root mean square over workers of ``||x - mean||``, divided by ``norm``. Zero if all copies are equal;
            infinite if they differ and their mean is zero.
    """

    norm: Tensor
    drift: Tensor


async def measure_drift(
    worker: Worker, x: Tensor, *, over: Literal["replicas", "workers"] = "replicas", dims: int = 2
) -> DriftStats:
    """Measure the norm of the mean of ``x`` over workers, and the workers' deviation from that mean.

    Args:
        worker: The calling worker. The measurement's collectives cost it no simulated bytes or time.
        x: This worker's tensor.
        over: With ``"replicas"``, ``x`` is a shard and is compared with the same shard on the other replicas. With
            ``"workers"``, ``x`` is a full tensor and is compared across all workers.
        dims: Number of trailing dimensions that the norm reduces.
    """
    assert 0 < dims <= x.ndim
    mesh = worker.mesh.measuring()
    local = x.double()
    axis = mesh.replicas if over == "replicas" else mesh.workers
    inner = tuple(range(-dims, 0))
    mean = await axis.mean(local)
    deviation = await axis.mean((local - mean).square().sum(dim=inner))
    square = mean.square().sum(dim=inner)
    if over == "replicas":
        deviation = await mesh.shards.sum(deviation)
        square = await mesh.shards.sum(square)
    norm = square.sqrt()
    rms_deviation = deviation.sqrt()
    drift = torch.where(rms_deviation > 0, rms_deviation / norm, torch.zeros_like(rms_deviation))
    return DriftStats(norm, drift)
