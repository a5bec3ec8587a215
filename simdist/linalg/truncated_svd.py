"""Leading singular pairs of a matrix, ``sum_{i <= k} u_i v_i^T``: exact by the SVD, or by randomised block Krylov.

``D = U_k V_k^T`` maximises ``<M, D>`` over ``{||D||_op <= 1, ||D||_* <= k}``, where it reaches the Ky Fan k norm (the
sum of the k largest singular values; card 7). With k the shorter side it is the polar factor, which Newton-Schulz
approximates.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from simdist.linalg.control_flow import decide
from simdist.linalg.newton_schulz import frobenius_norm
from simdist.linalg.orthonormalize import nonzero
from simdist.linalg.tolerances import estimate_noise_floor
from simdist.linalg.upcast import reduced_q, wide


def leading_pairs(x: Tensor, k: int) -> Tensor:
    """Return ``U_k V_k^T`` of each matrix ``[..., m, n]``, k at most its shorter side.

    Singular values that are rounding noise beside the largest have no direction, and their pairs are left out: a
    matrix of rank below k gives a partial isometry of that rank, and zero stays zero. Rows of zeros stay rows of zeros,
    exactly. A matrix with numbers that are not finite gives NaN.
    """
    return _leading(wide(x), k)[0].to(x.dtype)


def polar(x: Tensor) -> Tensor:
    """Return the polar factor ``U V^T = (M M^T)^(-1/2) M`` of each matrix ``[..., m, n]``, with the pseudo-inverse."""
    return leading_pairs(x, min(x.shape[-2:]))


class Krylov(NamedTuple):
    """``pairs``: an approximate ``U_k V_k^T`` [m, n]; ``basis``: right singular vectors [long, w], best first."""

    pairs: Tensor
    basis: Tensor


def krylov_leading_pairs(x: Tensor, k: int, start: Tensor, iterations: int) -> Krylov:
    """Return approximate leading pairs by randomised block Krylov (Musco & Musco, arXiv 1504.05477, algorithm 2).

    With A = M or M^T, whichever is wide, the pairs are the best inside the span of ``[A S, (A A^T) A S, ...,
    (A A^T)^q A S]``; each block is orthonormalised before the next product, which changes no span and saves precision.
    Where this span is everything the result is exact; always ``||D||_op = 1`` and ``||D||_* = k`` (for rank k or more).

    Args:
        x: matrices ``[..., m, n]``.
        k: number of pairs, at most the shorter side.
        start: S, ``[..., long, s]`` with long = max(m, n) and k <= s <= min(m, n).
        iterations: q, the number of further blocks; 0 is a plain randomised range finder.
    """
    tall = x.shape[-2] > x.shape[-1]
    norm = frobenius_norm(x)
    a = wide(x / torch.where(norm > 0, norm, torch.ones_like(norm)))
    a = a.mT if tall else a
    blocks = [reduced_q(a @ start.to(a))]
    for _ in range(iterations):
        blocks.append(reduced_q(a @ (a.mT @ blocks[-1])))
    q = reduced_q(torch.cat(blocks, dim=-1))
    pairs, right = _leading(q.mT @ a, k)
    pairs = q @ pairs
    pairs = pairs.mT if tall else pairs
    return Krylov(_zero_rows_stay(x, pairs).to(x.dtype), right.to(x.dtype))


def _leading(x: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return ``U_k V_k^T`` and all right singular vectors ``[..., n, min(m, n)]``."""
    finite = torch.isfinite(x).all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    matrix = torch.where(finite, x, torch.zeros_like(x))
    u, s, vt = torch.linalg.svd(matrix, full_matrices=False)
    m, n = x.shape[-2:]
    known = (s > max(m, n) * torch.finfo(x.dtype).eps * s[..., :1])[..., :k]
    pairs = (u[..., :k] * known.unsqueeze(-2)) @ vt[..., :k, :]
    # That is the SVD's worst-case error, 2e-4 at side 2,048 in float32. Smaller values may be real: float64 decides.
    unsure = ~known.all(dim=-1)[..., None, None] & nonzero(matrix)
    if x.dtype != torch.float64 and decide(unsure.any(), planned=False):
        left, values, right = torch.linalg.svd(matrix.double(), full_matrices=False)
        real = values[..., :k] > estimate_noise_floor(m, n, x.dtype) * values.norm(dim=-1, keepdim=True)
        pairs = torch.where(unsure, ((left[..., :k] * real.unsqueeze(-2)) @ right[..., :k, :]).to(x.dtype), pairs)
    pairs = torch.where(finite, _zero_rows_stay(x, pairs), torch.full_like(x, torch.nan))
    return pairs, vt.mT


def _zero_rows_stay(x: Tensor, pairs: Tensor) -> Tensor:
    # U's rows vanish where x' do, but only up to rounding, and padding rows must never move
    rows = (x != 0).any(dim=-1, keepdim=True)
    return torch.where(rows & nonzero(x), pairs, torch.zeros_like(pairs))
