"""QR of unsharded matrices with a positive diagonal of R, and polar factors computed from that R.

All functions work in float64 and accept any leading batch dimensions. LAPACK is deterministic, so workers that hold the
same R (from an all-reduced Gram matrix) get the same singular vectors without a broadcast.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.orthonormalize import infer_precision, mask_with_identity


class PositiveQR(NamedTuple):
    """A factorization ``W = Q R`` with positive diag(R), without columns that are dependent or only rounding noise.

    Attributes:
        q: orthonormal columns, float64 ``[..., m, r]``; dropped columns are zero.
        upper: R, float64 ``[..., r, r]``; dropped rows and columns are those of the identity.
        keep: ``[..., 1, r]``, False for dropped columns.
    """

    q: Tensor
    upper: Tensor
    keep: Tensor


def positive_qr(w: Tensor, noise: float, blocks: bool = False) -> PositiveQR:
    """Return the Householder QR of each ``w`` (``[..., m, r]``, r <= m), with signs fixed so that diag(R) > 0.

    A column is dropped if its component orthogonal to the earlier columns is below ``noise`` times the Frobenius norm,
    or within the precision of the dtype in which it may have been sent
    (:func:`simdist._src.worker.linalg.orthonormalize.infer_precision`). Non-finite matrices lose all columns. With
    ``blocks``, the matrices are column blocks of one W, ``[..., blocks, m, r]``, and ``noise`` refers to its norm.
    """
    matrix_dims = (-3, -2, -1) if blocks else (-2, -1)
    finite = torch.isfinite(w).all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    w = torch.where(finite, w, torch.zeros_like(w))  # a copy, which is overwritten below to save memory
    tolerance = 2 * infer_precision(w)
    w = w.double()
    largest = w.abs().amax(dim=matrix_dims, keepdim=True)
    scale = torch.where(largest > 0, largest, torch.ones_like(largest))  # avoid overflow and underflow of squares
    columns = w.div_(scale)
    norms = torch.linalg.vector_norm(columns, dim=-2, keepdim=True)
    floor = noise * torch.linalg.vector_norm(norms, dim=matrix_dims, keepdim=True)
    above_noise, min_norm = (norms > floor) & finite, torch.maximum(floor, tolerance * norms)
    q, upper = torch.linalg.qr(columns)
    diagonal = upper.diagonal(dim1=-2, dim2=-1).unsqueeze(-2)
    signs = torch.where(diagonal >= 0, 1.0, -1.0).to(q)
    ok = (above_noise & (diagonal.abs() > min_norm)).all(dim=-1, keepdim=True)
    q = q.mul_(signs)
    upper = upper * signs.mT
    keep = above_noise
    # This branch only saves time: well-conditioned matrices get the same values either way.
    if not decide(ok.all(), planned=True):
        fallback = _gram_schmidt(columns, min_norm, above_noise)
        q, upper = torch.where(ok, q, fallback.q), torch.where(ok, upper, fallback.upper)
        keep = torch.where(ok, keep, fallback.keep)
    return PositiveQR(q.masked_fill_(~keep, 0.0), mask_with_identity(keep, upper * scale), keep)


def _gram_schmidt(columns: Tensor, min_norm: Tensor, above_noise: Tensor) -> PositiveQR:
    """Run Gram-Schmidt with one reorthogonalization per column; dropped columns do not affect later ones."""
    q, kept = torch.zeros_like(columns), []
    for j in range(columns.shape[-1]):
        residual = columns[..., j : j + 1]
        for _ in range(2):
            residual = residual - q @ (q.mT @ residual)
        length = torch.linalg.vector_norm(residual, dim=-2, keepdim=True)
        keep = above_noise[..., j : j + 1] & (length > min_norm[..., j : j + 1])
        q[..., j : j + 1] = torch.where(keep, residual / torch.where(keep, length, 1.0), 0.0)
        kept.append(keep)
    return PositiveQR(q, q.mT @ columns, torch.cat(kept, dim=-1))


def polar_from_r(upper: Tensor) -> Tensor:
    """Return the polar factor of each R from a QR; multiplying Q by it gives the polar factor of ``Q R``."""
    left, _, right = torch.linalg.svd(upper)
    result: Tensor = left @ right
    return result


def interpolate_from_r(upper: Tensor, tau: float) -> Tensor:
    """Return the matrix that Q of ``W = Q R`` is multiplied by to blend column normalization and the polar factor.

    The result is ``R B^(-1/2)`` with ``B = (1-tau) diag(R^T R) + tau R^T R``, so the product is ``W B^(-1/2)``: W with
    unit-norm columns at ``tau`` 0, and its polar factor at 1. ``B^(-1/2)`` is computed from the SVD of the stacked
    square roots of B's two terms, because forming B would square the condition number.
    """
    norms = torch.linalg.vector_norm(upper, dim=-2)
    both = torch.cat([math.sqrt(1 - tau) * torch.diag_embed(norms), math.sqrt(tau) * upper], dim=-2)
    _, values, right = torch.linalg.svd(both, full_matrices=False)
    result: Tensor = upper @ (right.mT / values.unsqueeze(-2)) @ right
    return result
