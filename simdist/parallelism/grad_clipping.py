"""Gradient clipping by global norm, matching ``torch.nn.utils.clip_grad_norm_`` under FSDP2."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist.parallelism.layout import Values
from simdist.parallelism.unit_layout import Piece
from simdist.program import Worker

#: The epsilon that ``clip_grad_norm_`` adds to the norm before dividing by it.
EPS = 1e-6


async def clipped(values: Values, pieces: Sequence[Piece], limit: float, worker: Worker) -> tuple[Values, Tensor]:
    """Clip gradients to a global norm of at most ``limit`` and return them with the norm before clipping.

    The norm covers all parameters, units and shards. It takes one all-reduce over the shards, of one squared local norm
    per parameter. Torch sends the same data, because DTensor sums the partial norms when it stacks them.

    Args:
        values: This worker's shards ``[..., rows, ...]`` of the mean gradients, identical on all replicas.
        pieces: Layouts of the parameters that the gradients belong to.
        worker: The calling worker, whose label the all-reduce is logged under.
    """
    dims = {piece.name: tuple(range(-len(piece.shape), 0)) for piece in pieces}
    squares = torch.stack([values[name].square().sum(dim=param_dims) for name, param_dims in dims.items()], -1)
    norm = (await worker.mesh.shards.sum(squares)).sum(-1).sqrt()
    factor = (limit / (norm + EPS)).clamp(max=1.0)
    scaled = {
        name: values[name] * factor.reshape(*factor.shape, *(1,) * len(param_dims)) for name, param_dims in dims.items()
    }
    return scaled, norm
