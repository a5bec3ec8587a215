"""LAPACK's factorisations for every floating type: what has no kernel in half precision is factorised in single.

``torch.linalg.qr`` and ``svd`` refuse bfloat16 and float16. Optimizers that hold such matrices (microsoft/dion's Dion
among them) turn them to float32 for the factorisation and back; these do the same, and leave wider types as they are.
"""

from __future__ import annotations

import torch
from torch import Tensor


def wide(x: Tensor) -> Tensor:
    """Return x in at least single precision, the same object where it is that already."""
    return x.to(torch.promote_types(x.dtype, torch.float32))


def reduced_q(x: Tensor) -> Tensor:
    """Return Q of the reduced Householder QR of ``[..., m, n]``, in x's type.

    >>> reduced_q(torch.ones(4, 1, dtype=torch.bfloat16)).flatten().tolist()
    [-0.5, -0.5, -0.5, -0.5]
    """
    q: Tensor = torch.linalg.qr(wide(x)).Q
    return q.to(x.dtype)
