"""Helpers that run LAPACK factorizations of half-precision tensors in float32.

``torch.linalg.qr`` and ``svd`` do not support bfloat16 or float16. Optimizers such as microsoft/dion's Dion therefore
cast to float32 and back. These helpers do the same and leave wider dtypes unchanged.
"""

from __future__ import annotations

import torch
from torch import Tensor


def upcast_to_float32(x: Tensor) -> Tensor:
    """Cast ``x`` to at least float32; a float32 or float64 tensor is returned as is."""
    return x.to(torch.promote_types(x.dtype, torch.float32))


def reduced_q(x: Tensor) -> Tensor:
    """Return Q of the reduced Householder QR of ``x`` (``[..., m, n]``), in the dtype of ``x``.

    >>> reduced_q(torch.ones(4, 1, dtype=torch.bfloat16)).flatten().tolist()
    [-0.5, -0.5, -0.5, -0.5]
    """
    q: Tensor = torch.linalg.qr(upcast_to_float32(x)).Q
    return q.to(x.dtype)
