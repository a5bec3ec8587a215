"""A batched matmul that adds its result to a tensor in the same kernel."""

from __future__ import annotations

import torch
from torch import Tensor


def add_product(x: Tensor, left: Tensor, right: Tensor, beta: float, alpha: float, out: Tensor | None = None) -> Tensor:
    """Return ``beta * x + alpha * left @ right`` for batches of matrices, as one kernel where their shapes allow it.

    ``out`` may be ``x``. Its leading dimensions must be contiguous.
    """
    batch = x.shape[:-2]
    if left.shape[:-2] != batch or left.dtype != x.dtype:
        # Stacked replicas share the product or ``x``, or 16-bit weights were widened for their decay.
        return torch.add(x if beta == 1 else beta * x, left @ right, alpha=alpha, out=out)
    if x.ndim <= 3:
        return (torch.baddbmm if batch else torch.addmm)(x, left, right, beta=beta, alpha=alpha, out=out)
    x, left, right = (tensor.expand(*batch, -1, -1).flatten(0, -3) for tensor in (x, left, right))
    flat = add_product(x, left, right, beta, alpha, None if out is None else out.view(x.shape))
    return flat.reshape(*batch, *x.shape[-2:])
