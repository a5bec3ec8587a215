"""Thresholds below which a singular value of a matrix is treated as rounding error.

There are two: one for the error of computing with the matrix, and one for the error of storing it in its dtype.
Independent errors of relative size e in the entries of an m x n matrix have a spectral norm of about
``e (m^-1/2 + n^-1/2)`` times the matrix's Frobenius norm, so both thresholds decrease as the matrix grows. In a 16-bit
dtype, singular values just above the storage threshold are kept but inaccurate. Cholesky QR also drops a column if the
squared sine of its angle to the earlier columns is below about ``4 eps``. Here eps belongs to the dtype in which Gram
matrices are all-reduced (the config key ``wire.statistics``).
"""

from __future__ import annotations

import torch
from torch import Tensor

#: Weak directions are dropped only if all other directions of the matrix exceed the rounding error by this factor.
_GAP = 4


def estimate_noise_floor(m: int, n: int, dtype: torch.dtype) -> float:
    """Estimate the size below which a computed singular value of an m x n matrix is only rounding error.

    The result is relative to the Frobenius norm. It is proportional to the epsilon of ``dtype``. 16-bit dtypes use
    float32's epsilon, because matmuls and factorizations accumulate in float32.

    >>> [f"{estimate_noise_floor(side, side, torch.bfloat16):.1e}" for side in (256, 2048)]
    ['4.8e-07', '3.2e-07']
    """
    return (2 + 16 * _compute_spread(m, n)) * torch.finfo(torch.promote_types(dtype, torch.float32)).eps


def find_storage_noise(lengths: Tensor, norm: Tensor, m: int, n: int, dtype: torch.dtype) -> Tensor:
    """Return a mask of the singular values of an m x n matrix that are nonzero only because of rounding to ``dtype``.

    ``lengths`` (``[..., r]``) holds the singular values, or the diagonal of R in a QR, and ``norm`` (``[..., 1]``) the
    Frobenius norm. Small values are masked only if a gap separates them from the rest, since those of a smoothly
    decaying spectrum still carry signal.
    """
    floor = 0.6 * _compute_spread(m, n) * torch.finfo(dtype).eps * norm
    weak = lengths <= floor
    return weak & (weak | (lengths > _GAP * floor)).all(dim=-1, keepdim=True)


def _compute_spread(m: int, n: int) -> float:
    return float(m**-0.5 + n**-0.5)
