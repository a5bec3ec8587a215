"""Cholesky QR and randomized Cholesky QR (RCQR), the orthonormalization methods of microsoft/dion.

Cholesky does not fail gracefully, so both return a per-matrix success flag with Q, and callers need a fallback.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from simdist._src.worker.linalg.upcast import upcast_to_float32


def sketch_rows(columns: int) -> int:
    """Return the rows of the random sketch in randomized Cholesky QR: at least 1.25 times ``columns``.

    The count is rounded up to a multiple of 128.

    >>> sketch_rows(16), sketch_rows(102), sketch_rows(103)
    (128, 128, 256)
    """
    return 128 * math.ceil(1.25 * columns / 128)


def sketched_qr(p: Tensor, sketch: Tensor) -> tuple[Tensor, Tensor]:
    """Return Q of each ``p`` (``[..., n, r]``) by randomized Cholesky QR, and a success flag ``[..., 1, 1]``.

    ``R1`` is the R factor of ``S P``; ``P1 = P R1^-1``; ``R2 = chol(P1^T P1)``; ``Q = P1 R2^-1``. The computation runs
    in at least float32. Column signs follow those of R1 and are random. ``sketch`` is S, ``[k, n]``, with entries of
    variance 1/k.
    """
    q = upcast_to_float32(p)
    r1 = torch.linalg.qr(sketch.to(q) @ q, mode="r").R
    diagonal, columns = r1.diagonal(dim1=-2, dim2=-1).abs(), torch.linalg.vector_norm(r1, dim=-2)
    # For a column that depends on earlier ones, the solve would amplify rounding error to unit norm.
    regular = (diagonal > 10 * r1.shape[-1] * torch.finfo(q.dtype).eps * columns).all(dim=-1)[..., None, None]
    r1 = torch.where(regular, r1, torch.eye(r1.shape[-1], dtype=r1.dtype, device=r1.device))
    q, ok = cholesky_q(torch.linalg.solve_triangular(r1, q, upper=True, left=False))
    return q.to(p.dtype), regular & ok


def cholesky_q(p: Tensor) -> tuple[Tensor, Tensor]:
    """Return ``Q = P chol(P^T P)^-1`` for each ``p`` (``[..., n, r]``), and a success flag ``[..., 1, 1]``.

    The orthogonality error grows with the squared condition number of P. A pivot within the Gram matrix's rounding
    error counts as a failure even if it is positive. The computation runs in at least float32.
    """
    q = upcast_to_float32(p)
    gram = q.mT @ q
    lower, failed = torch.linalg.cholesky_ex(gram)
    tolerance = 10 * gram.shape[-1] * torch.finfo(q.dtype).eps * gram.diagonal(dim1=-2, dim2=-1)
    ok = ((failed == 0) & (lower.diagonal(dim1=-2, dim2=-1).square() > tolerance).all(dim=-1))[..., None, None]
    ok = ok & torch.isfinite(lower).all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    lower = torch.where(ok, lower, torch.eye(lower.shape[-1], dtype=lower.dtype, device=lower.device))
    return torch.linalg.solve_triangular(lower.mT, q, upper=True, left=False).to(p.dtype), ok
