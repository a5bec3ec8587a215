"""Exact truncated SVD of a sharded matrix, the reference against which the power iteration is compared.

``D = sum of u_i v_i^T`` over the top r singular pairs of the momentum M solves the problem that Dion approximates: D
has operator norm one, and <M, D> equals the sum of the r largest singular values. As for Muon, there are two
distributed forms. Bytes sent per worker and m x n matrix, with F shards and b bytes per element:

- Every worker all-gathers M and computes the SVD redundantly: ``(F-1)/F m n b``.
- Each matrix goes to one worker, its owner, ``(F-1)/F^2 m n b``. The owner sends the n x r factor to all workers,
  ``(F-1)/F n r b``, and each worker its rows of the m x r factor, ``(F-1)/F^2 m r b``.

Without sharding, either nothing is sent, or R replicas split the work and all-gather ``(R-1)/R (m+n) r b``. All
replicas must hold the same M, so gradients must be averaged over replicas.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.optimizers.low_rank.sharded_qr import StackLayout, time_as_statistics
from simdist._src.worker.linalg.tolerances import find_storage_noise


class SingularPairs(NamedTuple):
    """Singular vector pairs, ordered by descending singular value.

    Attributes:
        left: ``[..., matrices, cols, rank]``, replicated on every worker; zero for dropped pairs.
        right: this worker's rows, ``[..., matrices, rows, rank]``; zero for dropped pairs.
        keep: mask with the shape of ``right``; False for pairs dropped because their singular value is rounding noise.
        squares: squared singular values, ``[..., matrices, 1, rank]``; None if only the worker that computed each SVD
            has them.
    """

    left: Tensor
    right: Tensor
    keep: Tensor
    squares: Tensor | None


async def exact_svd(matrix: Tensor, low_rank: int, owners: bool, layout: StackLayout) -> SingularPairs:
    """Return the top ``low_rank`` singular vector pairs of each row-sharded matrix, given this worker's rows.

    Non-finite matrices give NaN, so that the run detects the divergence. LAPACK chooses the signs and, for equal
    singular values, the rotations. They are the same on all workers, which have bitwise identical inputs, and they
    cancel in the update.
    """
    shards = layout.connect(layout.shards)
    replicas = layout.connect(layout.worker.mesh.replicas)
    noise = layout.noise_floor(matrix)
    if not owners:
        whole = await shards.gather_rows(matrix, "M")
        right, left, squares = _pairs(whole, low_rank, noise, layout.m)
        right = shards.axis.share(pad(right, (0, 0, 0, whole.shape[-2] - layout.m)), dim=-2)
        known_squares: Tensor | None = squares
    elif shards.axis.size > 1:
        whole = await shards.send_to_owners(matrix, "M")
        right, left, _ = _pairs(whole, low_rank, noise, layout.m)
        left = await shards.gather_from_owners(left, "U")
        right = await shards.return_from_owners(right, "Vbar", rows=matrix.shape[-2])
        known_squares = None
    else:
        right, left, _ = _pairs(replicas.select_owned(matrix), low_rank, noise, layout.m)
        left = await replicas.gather_from_owners(left, "U")
        right = await replicas.gather_from_owners(right, "Vbar")
        known_squares = None
    # Dropped pairs are zero in the replicated factor.
    keep = ((left != 0).any(dim=-2, keepdim=True)).expand_as(right)
    return SingularPairs(left, right, keep, known_squares)


def _pairs(whole: Tensor, low_rank: int, noise: float, m: int) -> tuple[Tensor, Tensor, Tensor]:
    matrix = whole[..., :m, :].double()
    finite = torch.isfinite(matrix).all(dim=-1, keepdim=True).all(dim=-2, keepdim=True)
    with time_as_statistics(whole):
        u, values, vt = torch.linalg.svd(torch.where(finite, matrix, torch.zeros_like(matrix)), full_matrices=False)
    values = values[..., None, :low_rank]
    norm = torch.linalg.vector_norm(values, dim=-1, keepdim=True)
    keep = (values > noise * norm) & ~find_storage_noise(values, norm, m, whole.shape[-1], whole.dtype)
    fill = torch.where(finite, 0.0, torch.nan).to(matrix)
    right = torch.where(keep, u[..., :low_rank], fill).to(whole.dtype)
    left = torch.where(keep, vt.mT[..., :low_rank], fill).to(whole.dtype)
    return right, left, values.square()
