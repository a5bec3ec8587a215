"""Gradient clipping by global norm, matching ``torch.nn.utils.clip_grad_norm_`` under FSDP2."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker

#: The epsilon that ``clip_grad_norm_`` adds to the norm before dividing by it.
EPS = 1e-6


async def clip_gradients(
    values: Values, layout: Layout, limit: float, worker: Worker, *, own: bool, frozen: Values | None = None
) -> tuple[Values, Tensor]:
    """Clip a step's gradient shards and return them with the norm before clipping.

    Args:
        values: This worker's shards ``[..., rows, ...]`` of the gradients, already averaged over shards.
        own: Use this replica's norm; ``values`` must not be averaged over replicas yet, and the returned norm is the
            mean of the replicas' norms. Otherwise use the norm of the mean gradient. Gradients that the optimizer
            receives unaveraged are then all-reduced for the norm alone: ``2 (R-1)/R`` times their shards' bytes per
            worker on R replicas. All replicas scale by the same factor, so their mean is the clipped mean.
        frozen: The frozen parameters' shards. A pipeline stage that has no others takes its norm's dtype from them.
    """
    clipping = worker.labelled("grad_clip", "norms", "statistics")
    if frozen and not layout.moving:
        return values, (await clipping.mesh.stages.sum(next(iter(frozen.values())).new_zeros(()))).sqrt()
    squares: Values = {}
    if not own:
        for unit in layout.units:
            for buffer in unit.buffers:
                unsynced = tuple(piece for piece in buffer if not piece.synced)
                means = await layout.average(unsynced, values, worker.labelled("grad_clip", unit.name, "grads"))
                squares |= _sum_squares(means, unsynced)
    numel = sum(p.size for p in layout.moving)
    # Gradients are read once for the norm, then read and written for scaling.
    memory_traffic = 3 * sum(worker.ops.own_bytes(x) for x in values.values())
    await clipping.compute(3.0 * numel, "norm", memory_bytes=memory_traffic, work="elementwise", kernels=2)
    scaled, norm = await clipped(values, layout.moving, limit, clipping, squares)
    return values | scaled, await worker.mesh.measuring().replicas.mean(norm) if own else norm


async def clipped(
    values: Values, pieces: Sequence[Piece], limit: float, worker: Worker, squares: Values | None = None
) -> tuple[Values, Tensor]:
    """Clip gradients to a global norm of at most ``limit`` and return them with the norm before clipping.

    The norm covers all parameters, units and shards. It takes one all-reduce over the shards, of one squared local norm
    per parameter. Torch sends the same data, because DTensor sums the partial norms when it stacks them. Pipeline
    stages then all-reduce one number.

    Args:
        values: This worker's shards ``[..., rows, ...]`` of the gradients.
        pieces: Layouts of the parameters that the gradients belong to.
        worker: The calling worker, whose label the all-reduce is logged under.
        squares: Squared local norms ``[...]`` to use instead of those of ``values``, by parameter name.
    """
    known = squares or {}
    known = known | _sum_squares(values, [piece for piece in pieces if piece.name not in known])
    stacked = torch.stack(torch.broadcast_tensors(*(known[piece.name] for piece in pieces)), -1)
    norm = (await worker.mesh.stages.sum((await worker.mesh.shards.sum(stacked)).sum(-1))).sqrt()
    factor = (limit / (norm + EPS)).clamp(max=1.0)
    return {p.name: values[p.name] * factor.reshape(*factor.shape, *(1,) * len(p.shape)) for p in pieces}, norm


def _sum_squares(values: Values, pieces: Sequence[Piece]) -> Values:
    return {p.name: values[p.name].square().sum(dim=tuple(range(-len(p.shape), 0))) for p in pieces}
