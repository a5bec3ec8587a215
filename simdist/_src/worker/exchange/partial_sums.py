"""The mean over replicas of a low-rank factor of which each worker of a replica has one term."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.worker.program import Axis


async def average_partial_sums(
    x: Tensor,
    dims: int,
    axes: Sequence[Axis],
    replicas: Axis,
    part: str,
    average: Callable[[Tensor], Awaitable[Tensor]] | None = None,
) -> Tensor:
    """Sum ``x`` over ``axes`` and average it over ``replicas``, between which each element is sent only once.

    Args:
        dims: The number of trailing dimensions that belong to one worker's tensor.
        part: The label of the payload in the ledger.
        average: Replaces the all-reduce over ``replicas``.
    """
    if not axes and average is not None:
        return await average(x)
    if not axes:
        mean: Tensor = await replicas.mean(x, part=part, wire="factors")
        return mean
    axis, *others = axes
    if axis.size == 1 or replicas.size == 1:
        total = await axis.sum(x, part=part, wire="factors")
        return await average_partial_sums(total, dims, others, replicas, part, average)
    flat = x.flatten(-dims)
    numel = flat.shape[-1]
    chunk = await axis.reduce_scatter(pad(flat, (0, -numel % axis.size)), -1, part=part, wire="factors")
    chunk = await average_partial_sums(chunk, 1, others, replicas, part, average)
    flat = await axis.all_gather(chunk, -1, part=part, wire="factors")
    return torch.unflatten(flat[..., :numel], -1, x.shape[-dims:])
