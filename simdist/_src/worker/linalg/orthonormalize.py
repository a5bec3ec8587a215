"""Householder QR that maps a zero matrix to zero, and the masks and precision tests that the QR kernels share.

All functions accept any leading batch dimensions, and matrices in a batch never affect each other.
"""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.worker.linalg.upcast import reduced_q


def orthonormalize(p: Tensor) -> Tensor:
    """Return an orthonormal basis for the columns of each ``p`` (``[..., n, r]``, r <= n).

    This uses Householder QR, which a GPU runs matrix by matrix. Column signs are arbitrary; they cancel in a low-rank
    update because the other factor's columns flip with them.

    All-zero matrices stay zero. So do trailing zero columns, which pad a batch whose matrices differ in rank.
    """
    q = reduced_q(p)
    return torch.where(leading_columns_mask(p), q, 0.0)


def leading_columns_mask(x: Tensor) -> Tensor:
    """Return a mask ``[..., 1, cols]`` that is False for the trailing zero columns of each matrix (NaN is nonzero).

    >>> leading_columns_mask(torch.tensor([[0.0, 1.0, 0.0, 0.0]])).squeeze().tolist()
    [True, True, False, False]
    """
    columns = (x != 0).any(dim=-2, keepdim=True)
    return columns.flip(-1).cummax(dim=-1).values.flip(-1)


def is_nonzero_matrix(x: Tensor) -> Tensor:
    """Return whether each matrix has a nonzero entry, ``[..., 1, 1]``. NaN counts as nonzero."""
    return (x != 0).any(dim=-1, keepdim=True).any(dim=-2, keepdim=True)


def mask_with_identity(keep: Tensor, square: Tensor) -> Tensor:
    """Return a copy of ``square`` (``[..., r, r]``) with unit vectors as the rows and columns that ``keep`` omits."""
    identity = torch.eye(square.shape[-1], dtype=square.dtype, device=square.device)
    return torch.where(keep & keep.mT, square, identity)


def infer_precision(x: Tensor) -> Tensor:
    """Return the epsilon ``[..., 1, 1]`` of the coarsest dtype that represents all entries of each matrix exactly.

    A communicated tensor is only as precise as the dtype in which it was sent. Optimizers have no access to that dtype,
    so it is inferred from the values.

    >>> float(infer_precision(torch.tensor([[1 / 3]], dtype=torch.float64).float().double())) == 2.0**-23
    True
    """
    precision = torch.full_like(x[..., :1, :1], torch.finfo(x.dtype).eps, dtype=torch.float64)
    for coarser in (torch.float32, torch.float16, torch.bfloat16):
        if coarser != x.dtype:
            precision.masked_fill_(is_representable(x, coarser), torch.finfo(coarser).eps)
    return precision


def is_representable(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Return whether ``dtype`` represents all entries of each matrix exactly, as booleans ``[..., 1, 1]``."""
    return (x.to(dtype).to(x.dtype) == x).all(dim=(-2, -1), keepdim=True)
