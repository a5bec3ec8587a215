"""Clipping gradients by their global norm, as ``torch.nn.utils.clip_grad_norm_`` does under FSDP2."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist.parallelism.layout import Values
from simdist.parallelism.unit_layout import Piece
from simdist.program import Worker

#: what torch adds to the norm before it divides by it
EPS = 1e-6


async def clipped(values: Values, pieces: Sequence[Piece], limit: float, worker: Worker) -> tuple[Values, Tensor]:
    """Return gradients scaled to a global norm of at most ``limit``, and the norm as it was.

    Over all parameters, units and shards. What travels is one all-reduce over the shards of a number for each
    parameter, the square of its part's norm, as torch sends them (DTensor sums the parts when it stacks the norms).

    Args:
        values: this worker's rows ``[..., rows, ...]`` of mean gradients, equal on all replicas.
        pieces: the parameters that these are of.
        worker: labelled for the ledger.
    """
    dims = {piece.name: tuple(range(-len(piece.shape), 0)) for piece in pieces}
    squares = torch.stack([values[name].square().sum(dim=own) for name, own in dims.items()], -1)
    norm = (await worker.mesh.shards.sum(squares)).sum(-1).sqrt()
    factor = (limit / (norm + EPS)).clamp(max=1.0)
    found = {name: values[name] * factor.reshape(*factor.shape, *(1,) * len(own)) for name, own in dims.items()}
    return found, norm
