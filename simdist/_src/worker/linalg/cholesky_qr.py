"""Shifted Cholesky QR (Fukaya et al., arXiv 1809.11085): the batched kernel of both of Dion's factors.

One pass factorizes ``A^T A + S = R^T R`` for a small diagonal shift S, and returns ``Q = A R^-1``. The shift exceeds
the Gram matrix's rounding error, so the factorization exists for any A, and the spectral norm of Q is at most one. The
next pass removes the error that the shift leaves. No step reads a value on the host, draws random numbers or needs
float64, and the matrices of a batch never affect each other.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.worker.linalg.orthonormalize import infer_precision, is_representable, mask_with_identity
from simdist._src.worker.linalg.upcast import upcast_to_float32

#: Smallest positive float16.
_FP16_MIN = 2.0**-24
#: Largest float16, at which the ``fp16`` codec saturates.
_FP16_MAX = torch.finfo(torch.float16).max
#: A pass shortens a dependent column to a squared norm near its rounding error. The next drops up to this multiple.
_DEPENDENT_ERRORS = 4
#: The last pass drops a column of Q whose squared norm is at most this.
_MIN_SQUARED_NORM = 0.25
#: The size from which a triangular solve takes a GPU longer than the further launches of inverting by halves.
_MIN_HALVED_SIZE = 128


class GramFactor(NamedTuple):
    """One pass of Cholesky QR on a matrix A with r columns, computed from ``A^T A``.

    Attributes:
        inverse: ``R^-1``, ``[..., r, r]``, so that ``Q = A @ inverse``. The columns that ``keep`` omits are zero.
        lower: the Cholesky factor for A with unit-norm columns, ``[..., r, r]``.
        keep: False for dropped columns, ``[..., 1, r]``, like all further attributes.
        norms: the column norms of A.
        shift: the shift of each column, relative to its squared norm.
        floor: the squared norms up to which the next pass drops a column of Q.
        is_resolved: whether the column's part that is orthogonal to the earlier ones is known to exceed the noise.
    """

    inverse: Tensor
    lower: Tensor
    keep: Tensor
    norms: Tensor
    shift: Tensor
    floor: Tensor
    is_resolved: Tensor

    @property
    def upper(self) -> Tensor:
        """R, ``[..., r, r]``. The rows and columns that ``keep`` omits are those of the identity."""
        return mask_with_identity(self.keep, self.lower.mT * self.norms)

    def finish(self) -> GramFactor:
        """Return this pass as the last one, without the columns that it cannot make orthonormal."""
        shortfall = self._compute_defect().square().sum(dim=-2, keepdim=True)
        keep = self.keep & self.is_resolved & (shortfall < 1 - _MIN_SQUARED_NORM)
        return self._replace(inverse=self.inverse * keep, keep=keep)

    def estimate_error(self) -> Tensor:
        """Return an upper estimate of the spectral norm of ``Q^T Q - I`` on the kept columns, ``[..., 1, 1]``."""
        # The Gram matrix's rounding error adds at most as much again as the shift.
        error: Tensor = 2 * torch.linalg.matrix_norm(self._compute_defect(), 2, keepdim=True).square()
        return error

    def _compute_defect(self) -> Tensor:
        """Return ``D = S^(1/2) R^-1``, ``[..., r, r]``, for which ``Q^T Q = I - D^T D``."""
        return torch.where(self.keep, self.shift.sqrt() * self.norms, 0.0).mT * self.inverse


def factorize_gram(gram: Tensor, length: int, floor: Tensor, was_sent: bool = False) -> GramFactor:
    """Return one pass of Cholesky QR for each matrix A, given its Gram matrix ``[..., r, r]`` in float32 or float64.

    Columns are scaled to unit norm, so differences between their norms, which reach a factor of 7000 in Dion, cost no
    accuracy. Normalizing a column that is zero, rounding noise or dependent on earlier columns would only amplify
    noise. It is dropped by this pass, the next, or :meth:`GramFactor.finish`. So are all columns of a non-finite A.

    Args:
        length: the number of rows of A.
        floor: broadcasts to ``[..., 1, r]``. A column is noise if the squared norm of its part orthogonal to the
            earlier columns is at most this. Use :func:`compute_noise_floor` or the previous pass's ``floor``.
        was_sent: whether a collective may have rounded ``gram`` to a narrower dtype.
    """
    info = torch.finfo(gram.dtype)
    received = gram.diagonal(dim1=-2, dim2=-1).unsqueeze(-2)
    arithmetic = info.eps * (3 + math.sqrt(length) / 4)  # the relative error of the sums and of the factorization
    rounding: Any = arithmetic
    resolution: Any = info.tiny
    is_saturated = gram.new_zeros((), dtype=torch.bool)
    if was_sent:
        is_half = is_representable(gram, torch.float16)
        is_saturated = is_half & (received.amax(-1, keepdim=True) == _FP16_MAX)
        resolution = is_half.to(gram.dtype) * _FP16_MIN + resolution
        rounding = infer_precision(gram).to(gram.dtype) + rounding
    # This pass scales a column whose square underflowed into range, and the next one judges it.
    squares = received.clamp_min(resolution)
    keep = squares > floor
    norms = squares.sqrt()
    weight = torch.where(keep, norms.reciprocal(), 0.0)
    cosines = (weight.mT * gram).mul_(weight).nan_to_num_(0.0, 0.0, 0.0)
    diagonal = cosines.diagonal(dim1=-2, dim2=-1).zero_()
    # Rounding errors are relative, so nearly orthogonal columns, as in a second pass, need almost no shift.
    overlap = torch.linalg.vector_norm(cosines, dim=-1).unsqueeze(-2)
    shift = overlap * (resolution / squares + rounding).nan_to_num_()
    diagonal.copy_(shift.squeeze(-2)).add_(1)
    lower, failed_pivot = torch.linalg.cholesky_ex(cosines)

    # A codec can distort a Gram matrix by more than the shift. The pass then only scales the columns, by a bound on
    # the spectral norm of A with unit-norm columns.
    has_failed = failed_pivot.bool()[..., None, None] | is_saturated
    identity = torch.eye(gram.shape[-1], dtype=gram.dtype, device=gram.device)
    bound = torch.linalg.vector_norm(overlap, dim=-1, keepdim=True).add_(1).sqrt_()
    lower = torch.where(has_failed, bound * identity, lower)
    inverse = invert_triangular(lower.mT).mul_(weight.mT)

    pivots = lower.diagonal(dim1=-2, dim2=-1).unsqueeze(-2).square() * squares
    is_resolved = (pivots > floor) & (received > 0) & ~is_saturated
    next_floor = torch.maximum(floor / pivots, overlap.clamp_max(1) * (_DEPENDENT_ERRORS * arithmetic))
    return GramFactor(inverse, lower, keep, norms, shift, next_floor, is_resolved)


def invert_triangular(upper: Tensor) -> Tensor:
    """Return the inverse of each upper triangular matrix ``[..., r, r]``, as Dion's Cholesky QR computes it."""
    size = upper.shape[-1]
    identity = torch.eye(size, dtype=upper.dtype, device=upper.device)
    if size < _MIN_HALVED_SIZE or size % 2:
        inverse: Tensor = torch.linalg.solve_triangular(upper, identity, upper=True)
        return inverse
    # A solve goes column by column, so one for both diagonal blocks together takes half as long.
    half = size // 2
    diagonal = torch.stack([upper[..., :half, :half], upper[..., half:, half:]])
    first, second = torch.linalg.solve_triangular(diagonal, identity[:half, :half], upper=True)
    corner = (first @ upper[..., :half, half:] @ second).neg_()
    return torch.cat([torch.cat([first, corner], -1), pad(second, (half, 0))], -2)


def compute_noise_floor(gram: Tensor, noise: float, blocks: bool = False) -> Tensor:
    """Return the square of ``noise`` times the Frobenius norm of A, ``[..., 1, 1]``, from the Gram matrix of A.

    With ``blocks``, ``gram`` is ``[..., blocks, r, r]``, with one Gram matrix per block of A's columns.
    """
    total = gram.diagonal(dim1=-2, dim2=-1).unsqueeze(-2).sum(dim=(-3, -1) if blocks else -1, keepdim=True)
    return total * noise**2


def cholesky_qr(a: Tensor) -> Tensor:
    """Return Q of each ``a`` (``[..., n, r]``, r <= n) with a positive diagonal of R, by two passes.

    Zero columns stay zero, and dependent columns become zero. The computation runs in at least float32.

    >>> cholesky_qr(torch.tensor([[3.0, 0.0, 3.0], [0.0, 0.0, 4.0], [0.0, 0.0, 0.0]])).round(decimals=5) + 0
    tensor([[1., 0., 0.],
            [0., 0., 1.],
            [0., 0., 0.]])
    """
    q = upcast_to_float32(a)
    q = q / q.abs().amax(dim=-2, keepdim=True).clamp_min_(torch.finfo(q.dtype).tiny)  # keeps the squares in range
    return run_two_passes(q, 0.0)[0].to(a.dtype)


def run_two_passes(a: Tensor, noise: float, precision: Tensor | None = None) -> tuple[Tensor, GramFactor, GramFactor]:
    """Return Q of each unsharded ``a`` (``[..., n, r]``, in float32 or float64), and the two passes that gave it.

    A column is dropped if its part orthogonal to the earlier ones is below ``noise`` times the Frobenius norm, or below
    ``precision`` (``[..., 1, 1]``) times its own norm.
    """
    gram = a.mT @ a
    floor = compute_noise_floor(gram, noise)
    if precision is not None:
        floor = torch.maximum(floor, precision.square() * gram.diagonal(dim1=-2, dim2=-1).unsqueeze(-2))
    first = factorize_gram(gram, a.shape[-2], floor)
    q = a @ first.inverse
    second = factorize_gram(q.mT @ q, a.shape[-2], first.floor).finish()
    return q @ second.inverse, first, second
