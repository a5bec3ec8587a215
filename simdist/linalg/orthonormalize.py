"""Orthonormalization kernels: a QR that maps a zero matrix to zero, and a Cholesky QR that zeroes dependent columns.

All functions accept any leading batch dimensions, and matrices in a batch never affect each other.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from simdist.linalg.meta_tensor_branching import Decide, decide
from simdist.linalg.upcast import reduced_q

#: Smallest positive float16.
_FP16_MIN = 2.0**-24
#: Largest float16, at which the ``fp16`` codec saturates.
_FP16_MAX = torch.finfo(torch.float16).max


def orthonormalize(p: Tensor) -> Tensor:
    """Return an orthonormal basis for the columns of each ``p`` (``[..., n, r]``, r <= n).

    This uses Householder QR and is deterministic. Column signs are arbitrary; they cancel in a low-rank update because
    the other factor's columns flip with them. microsoft/dion's randomized Cholesky QR is faster on GPUs, but returns
    the same columns up to sign and so gives the same update.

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


class GramFactor(NamedTuple):
    """Cholesky factor of a column-normalized Gram matrix ``W^T W``, with dependent columns dropped.

    A column is dependent if it lies in the span of earlier columns of the r-column matrix W, up to rounding.

    Attributes:
        lower: lower triangular with positive diagonal, float64 ``[..., r, r]``; dropped columns are unit vectors.
        weight: reciprocal column norms of W, float64 ``[..., 1, r]``; zero for dropped columns.
        keep: ``[..., 1, r]``, False for dropped columns.
        dependent: ``[..., 1, 1]``, whether a QR of W itself could keep more columns. True if a column was dropped
            for being dependent, rather than for having a negligible norm. Also True if the Gram matrix is not finite.
        precision: relative rounding error of the Gram matrix, ``[..., 1, 1]``; see :func:`infer_precision`.
    """

    lower: Tensor
    weight: Tensor
    keep: Tensor
    dependent: Tensor
    precision: Tensor

    @property
    def has_16_bits(self) -> Tensor:
        """Whether all entries of each Gram matrix are exactly representable in float16 or bfloat16, ``[..., 1, 1]``.

        That suggests that the matrix was rounded to 16 bits, although an all-zero matrix also passes this test.
        """
        return self.precision > torch.finfo(torch.float32).eps

    @property
    def upper(self) -> Tensor:
        """The upper-triangular R of ``W = Q R`` in float64, where ``W^T W`` is the factorized Gram matrix.

        If column j of W is negligible or linearly dependent, ``R[j, j]`` is 1. The rest of that row and column is 0.
        """
        norms = torch.where(self.keep, 1 / torch.where(self.keep, self.weight, 1.0), 1.0)
        return mask_with_identity(self.keep, self.lower.mT * norms)

    @property
    def orthogonality_error(self) -> Tensor:
        """A rough estimate of the spectral norm of ``Q^T Q - I`` for this Cholesky QR ``W = Q R``, ``[..., 1, 1]``.

        The estimate is ``self.precision / s**2``, where s is the smallest singular value of W with unit-norm columns.
        """
        scaled = mask_with_identity(self.keep, self.lower.mT)
        smallest = torch.linalg.svdvals(scaled)[..., -1:, None].square()
        # With no kept columns there is no error, even though an all-zero matrix appears to have the lowest precision.
        return torch.where(self.keep.any(dim=-1, keepdim=True), self.precision / smallest, 0.0)

    def solve(self, w: Tensor, dtype: torch.dtype = torch.float64) -> Tensor:
        """Return the orthonormal ``Q = w R^-1`` of ``w = Q R`` in ``dtype``; columns dropped as dependent are zero."""
        columns = w.to(dtype) * self.weight.to(dtype)
        q = torch.linalg.solve_triangular(self.lower.mT.to(dtype), columns, upper=True, left=False)
        del columns
        return torch.where(self.keep, q, 0.0)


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
            precision.masked_fill_(_is_representable(x, coarser), torch.finfo(coarser).eps)
    return precision


def _is_representable(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Return whether ``dtype`` represents all entries of each matrix exactly, as booleans ``[..., 1, 1]``."""
    return (x.to(dtype).to(x.dtype) == x).all(dim=(-2, -1), keepdim=True)


def factorize_gram(
    gram: Tensor, length: int, noise: float, blocks: bool = False, floor: Tensor | None = None, decide: Decide = decide
) -> GramFactor:
    """Return the Cholesky factorization ``R^T R`` of ``W^T W`` (``[..., r, r]``). ``W R^-1`` is then orthonormal.

    Columns are first scaled to unit norm, because Cholesky's error depends on the scaled condition number. Large
    differences between column norms, which reach a factor of 7000 in Dion, therefore cost no accuracy.

    A column is dropped if it is zero, is rounding noise relative to the whole matrix, or depends on earlier columns,
    since normalizing it would only amplify noise. All are dropped if ``gram`` overflowed or saturated in float16.

    Args:
        gram: symmetric positive semidefinite up to rounding, with the values received from the all-reduce.
        length: number of rows of W, i.e. the number of terms summed in float64 for each entry.
        noise: a column is noise if its part orthogonal to earlier columns is below this fraction of W's Frobenius norm.
        blocks: whether ``gram`` is ``[..., blocks, r, r]``, with one Gram matrix per block of W's columns. ``noise`` is
            still relative to the norm of the whole W.
        floor: ``[..., r]``, minimum norm of each column's orthogonal component; overrides ``noise``.
        decide: ``decide(ok, True)`` returns ``bool(ok)``, or True on meta tensors. ``ok`` means no column is dependent.
    """
    low_rank = gram.shape[-1]
    precision = infer_precision(gram).squeeze(-1)
    half = _is_representable(gram, torch.float16)
    gram = gram.double()
    finite = torch.isfinite(gram).all(dim=(-2, -1), keepdim=True)
    finite = finite & ~(half & (gram.amax(dim=(-2, -1), keepdim=True) == _FP16_MAX))
    gram = torch.where(finite, gram, 0.0)
    squares = gram.diagonal(dim1=-2, dim2=-1)
    min_square = (
        noise**2 * squares.sum(dim=(-2, -1) if blocks else -1, keepdim=True) if floor is None else floor.square()
    )
    above_noise = squares > min_square
    weight = torch.where(above_noise, squares, torch.ones_like(squares)).rsqrt() * above_noise
    scaled = (weight.unsqueeze(-1) * gram).mul_(weight.unsqueeze(-2))
    del gram, squares
    # Dropped columns become unit vectors, so they neither break the factorization nor affect the other columns.
    scaled += torch.diag_embed((~above_noise).double())
    # A pivot is the squared sine of the angle between a column and the span of the earlier columns. Pivots below this
    # tolerance are rounding error. The worst-case bound, r times the precision, would reject every column of a bfloat16
    # Gram matrix for r >= 128.
    inverse_squares = weight.square()
    rounding = precision + half.squeeze(-1) * _FP16_MIN * inverse_squares
    tolerance = min(low_rank, 4) * rounding + 10 * low_rank * math.sqrt(length) * torch.finfo(torch.float64).eps
    tolerance = torch.maximum(tolerance, min_square * inverse_squares)
    lower, failed = torch.linalg.cholesky_ex(scaled)
    pivots = lower.diagonal(dim1=-2, dim2=-1).square()
    ok = (failed == 0) & (pivots > tolerance).all(dim=-1)
    keep = above_noise
    # This branch only saves time: well-conditioned matrices get the same values either way. Gram matrices are
    # replicated, so all workers take the same branch.
    if not decide(ok.all(), True):
        fallback, independent = _cholesky_without_dependent_columns(scaled, tolerance)
        del scaled
        lower = torch.where(ok[..., None, None], lower, fallback)
        keep = above_noise & torch.where(ok[..., None], torch.ones_like(above_noise), independent)
    dependent = (above_noise & ~keep).any(dim=-1)[..., None, None] | ~finite
    return GramFactor(lower, (weight * keep).unsqueeze(-2), keep.unsqueeze(-2), dependent, precision.unsqueeze(-1))


def stabilize_gram_factor(plain: GramFactor, gram: Tensor, last: bool) -> GramFactor:
    """Replace the unreliable Cholesky factors in the batch ``plain`` by factors of ``gram`` with a shifted diagonal.

    A Gram matrix rounded to 16 bits cannot distinguish nearly parallel columns from dependent ones, and float16 also
    loses very small and very large columns. So ``plain`` may have dropped valid columns. All columns of a 16-bit matrix
    are restored, unless this is the ``last`` pass of a repeated Cholesky QR. The next pass then tests them again. The
    shift keeps Q bounded (shifted Cholesky QR, arXiv 1809.11085).
    """
    shifts = plain.has_16_bits & torch.isfinite(gram).all(dim=(-2, -1), keepdim=True)
    keep = plain.keep if last else plain.keep | shifts
    inexact = torch.zeros_like(shifts)
    # All-zero padding matrices look like 16-bit ones; exclude them so that they do not trigger an SVD at every step.
    if decide((shifts & plain.keep).any(), planned=False):
        inexact = plain.orthogonality_error > 1
    shifts = shifts & (inexact | (keep != plain.keep).any(dim=-1, keepdim=True))
    gram = torch.where(shifts, gram.double(), 0.0)
    squares = gram.diagonal(dim1=-2, dim2=-1).unsqueeze(-2)
    # Scale columns whose squares underflowed up into float16's range.
    weight = torch.where(squares > 0, squares, _FP16_MIN / 64).rsqrt() * keep
    scaled = mask_with_identity(keep & (squares > 0), weight.mT * gram * weight)
    shift = plain.precision - 2 * torch.linalg.eigvalsh(scaled)[..., :1, None].clamp(max=0)
    lower = torch.linalg.cholesky(scaled + shift * torch.eye(gram.shape[-1], dtype=gram.dtype, device=gram.device))
    return plain._replace(
        lower=torch.where(shifts, lower, plain.lower),
        weight=torch.where(shifts, weight, plain.weight),
        keep=keep,
    )


def _cholesky_without_dependent_columns(gram: Tensor, tolerance: Tensor) -> tuple[Tensor, Tensor]:
    """Run Cholesky column by column, replacing any column whose pivot is at most ``tolerance`` by a unit vector.

    ``gram`` is ``[..., r, r]``. Returns the lower-triangular factor and the mask ``[..., r]`` of kept columns.
    """
    low_rank = gram.shape[-1]
    lower = torch.zeros_like(gram)
    kept = []
    for j in range(low_rank):
        residual = gram[..., :, j] - (lower @ lower[..., j, :].unsqueeze(-1)).squeeze(-1)
        pivot = residual[..., j]
        keep = pivot > tolerance[..., j]
        column = residual * torch.where(keep, pivot, torch.ones_like(pivot)).rsqrt().unsqueeze(-1)
        below = torch.arange(low_rank, device=gram.device) >= j
        unit = torch.arange(low_rank, device=gram.device) == j
        lower[..., :, j] = torch.where(keep.unsqueeze(-1), column * below, unit.to(gram.dtype))
        kept.append(keep)
    return lower, torch.stack(kept, dim=-1)
