"""The sum of a matrix's top k singular pairs, ``sum_{i <= k} u_i v_i^T``, by SVD or randomized block Krylov.

For an m x n matrix M, this sum ``D = U_k V_k^T`` maximizes ``<M, D>`` over ``{||D||_op <= 1, ||D||_* <= k}``. The
maximum is the Ky Fan k norm, the sum of the k largest singular values. With k = min(m, n), D is the polar factor that
Newton-Schulz approximates.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.newton_schulz import frobenius_norm
from simdist._src.worker.linalg.orthonormalize import is_nonzero_matrix
from simdist._src.worker.linalg.tolerances import estimate_noise_floor
from simdist._src.worker.linalg.upcast import reduced_q, upcast_to_float32


def leading_pairs(x: Tensor, k: int) -> Tensor:
    """Return each m x n matrix's rank-k truncated SVD with the singular values set to one, ``U_k V_k^T``.

    Requires k <= min(m, n). Pairs whose singular value is rounding noise are dropped, so a matrix of rank below k gives
    a partial isometry of that rank. Zero matrices and zero rows stay exactly zero. Non-finite matrices give NaN.
    """
    return _leading(upcast_to_float32(x), k)[0].to(x.dtype)


def polar(x: Tensor) -> Tensor:
    """Return the polar factor ``U V^T`` of each matrix from its SVD, omitting directions with zero singular value."""
    return leading_pairs(x, min(x.shape[-2:]))


class KrylovResult(NamedTuple):
    """Result of a truncated SVD of an m x n matrix by block Krylov iteration.

    Attributes:
        pairs: approximate sum of ``u v^T`` over the top singular pairs, ``[m, n]``.
        basis: singular vectors on the longer side, ``[max(m, n), vectors]``, by descending singular value.
    """

    pairs: Tensor
    basis: Tensor


def krylov_leading_pairs(x: Tensor, k: int, start: Tensor, iterations: int) -> KrylovResult:
    """Approximate the sum of ``u v^T`` over the top k singular pairs by randomized block Krylov.

    This is Algorithm 2 of Musco & Musco (arXiv 1504.05477). Let A be ``x`` or its transpose, whichever is wide. The
    result is the best approximation within the span of ``[A S, (A A^T) A S, ..., (A A^T)^q A S]``, and is exact if that
    span is the whole space. Each block is orthonormalized before the next matmul, which preserves the span and improves
    precision. If ``x`` has rank k or more, the result always has operator norm 1 and nuclear norm k.

    Args:
        x: matrices ``[..., m, n]``.
        k: number of singular pairs, at most min(m, n).
        start: starting block S, ``[..., max(m, n), s]`` with k <= s <= min(m, n).
        iterations: q, the number of additional blocks; 0 gives a plain randomized range finder.
    """
    tall = x.shape[-2] > x.shape[-1]
    norm = frobenius_norm(x)
    a = upcast_to_float32(x / torch.where(norm > 0, norm, torch.ones_like(norm)))
    a = a.mT if tall else a
    blocks = [reduced_q(a @ start.to(a))]
    for _ in range(iterations):
        blocks.append(reduced_q(a @ (a.mT @ blocks[-1])))
    q = reduced_q(torch.cat(blocks, dim=-1))
    pairs, right = _leading(q.mT @ a, k)
    pairs = q @ pairs
    pairs = pairs.mT if tall else pairs
    return KrylovResult(_preserve_zero_rows(x, pairs).to(x.dtype), right.to(x.dtype))


def _leading(x: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the sum of ``u v^T`` over the top k singular pairs, and all right singular vectors as columns."""
    finite = torch.isfinite(x).all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    matrix = torch.where(finite, x, torch.zeros_like(x))
    u, s, vt = torch.linalg.svd(matrix, full_matrices=False)
    m, n = x.shape[-2:]
    significant = (s > max(m, n) * torch.finfo(x.dtype).eps * s[..., :1])[..., :k]
    pairs = (u[..., :k] * significant.unsqueeze(-2)) @ vt[..., :k, :]
    # The threshold above is the SVD's worst-case error (2e-4 at size 2,048 in float32). Smaller singular values can
    # still be real, so recheck them in float64.
    unsure = ~significant.all(dim=-1)[..., None, None] & is_nonzero_matrix(matrix)
    if x.dtype != torch.float64 and decide(unsure.any(), planned=False):
        left, values, right = torch.linalg.svd(matrix.double(), full_matrices=False)
        real = values[..., :k] > estimate_noise_floor(m, n, x.dtype) * values.norm(dim=-1, keepdim=True)
        pairs = torch.where(unsure, ((left[..., :k] * real.unsqueeze(-2)) @ right[..., :k, :]).to(x.dtype), pairs)
    pairs = torch.where(finite, _preserve_zero_rows(x, pairs), torch.full_like(x, torch.nan))
    return pairs, vt.mT


def _preserve_zero_rows(x: Tensor, pairs: Tensor) -> Tensor:
    # The SVD preserves zero rows only up to rounding, but padding rows must stay exactly zero.
    rows = (x != 0).any(dim=-1, keepdim=True)
    return torch.where(rows & is_nonzero_matrix(x), pairs, torch.zeros_like(pairs))
