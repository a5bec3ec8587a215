"""Mask of the padding in a batch of sharded parameters, for optimizers that would otherwise update or select it.

With more shards than matrices, padded stacks make the emulation's memory and wall time grow with the square of the
shards. They are used under ``mesh.send_padding``, and for a user's subclass that lacks ``supports_unequal_owners``.
"""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.training.optimizers.stack import Stack
from simdist._src.worker.program import Worker


def non_padding_mask(stack: Stack, x: Tensor, worker: Worker) -> Tensor:
    """Return a boolean mask of the non-padding rows of ``x``, this worker's shard of stacked parameters.

    The mask is False for padding rows in the last shards and for dummy entries that pad the batch, which must stay
    zero. Its shape is ``[..., parameters, rows, 1]`` (``[..., parameters, rows]`` for vectors), with as many leading
    worker dimensions as ``x``.
    """
    row_dims = len(stack.shape) - 1
    real = torch.tensor([key is not None for key in stack.keys], device=x.device)
    rows = torch.arange(stack.mesh.shards * stack.rows, device=x.device) < stack.shape[0]
    mask = (real[:, None] & rows).reshape(len(real), -1, *(1,) * row_dims)
    mask = worker.dealt(mask.reshape((1,) * (x.ndim - mask.ndim) + mask.shape), -2 - row_dims)
    local: Tensor = worker.mesh.shards.share(mask, dim=-1 - row_dims)
    return local
