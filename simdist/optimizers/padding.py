"""Which rows of a stack are real, for rules that would otherwise move or choose padding."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist.optimizers.base import Stack
from simdist.program import Worker


def real_rows(stack: Stack, x: Tensor, worker: Worker) -> Tensor:
    """Return where ``x`` holds numbers of a parameter: booleans ``[..., count, rows, 1]`` (``[..., count, rows]``).

    ``x`` is this worker's part of the stack. False for the missing rows of the last shards and for dummies, which are
    zeros and must stay so. With as many leading worker axes as ``x`` has.
    """
    behind = len(stack.shape) - 1  # dims of one row
    real = torch.tensor([key is not None for key in stack.keys], device=x.device)
    rows = torch.arange(stack.mesh.shards * stack.rows, device=x.device) < stack.shape[0]
    whole = (real[:, None] & rows).reshape(len(real), -1, *(1,) * behind)
    whole = worker.dealt(whole.reshape((1,) * (x.ndim - whole.ndim) + whole.shape), -2 - behind)
    mine: Tensor = worker.mesh.shards.share(whole, dim=-1 - behind)
    return mine
