"""Two distributed algorithms for the QR factorization of row-sharded matrices, with a positive diagonal in R.

Each of F shards sends these bytes for one m x r matrix W = Q R, with b bytes per element of W and w of ``W^T W``:

- Cholesky QR all-reduces the Gram matrix ``W^T W``: ``2 (F-1)/F w r^2``. Q and W stay sharded. The orthogonality error
  grows with the squared condition number of the column-scaled W. A second Cholesky QR, of Q, removes that error.
- All-to-all: each W goes to one worker, which sends Q back: ``2 (F-1)/F^2 m r b``. This is cheaper than one Cholesky QR
  if ``m b < F r w``.

An all-reduced Gram matrix is bitwise identical on all workers, and so is everything computed from it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.optimizers.cost_accounting import record_compute
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.linalg.cholesky_qr import GramFactor, compute_noise_floor, factorize_gram, run_two_passes
from simdist._src.worker.linalg.costs import cholesky_qr_cost, householder_qr_cost
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.orthonormalize import infer_precision, mask_with_identity
from simdist._src.worker.linalg.positive_qr import PositiveQR, positive_qr
from simdist._src.worker.linalg.tolerances import estimate_noise_floor, find_storage_noise
from simdist._src.worker.program import Axis, Worker

GramPasses = Literal[1, 2, "auto"]

#: ``gram_passes="auto"`` runs a second pass if ``|Vbar^T Vbar - I|`` could exceed this after the first.
ORTHOGONALITY_TOLERANCE = 1e-5


class StackLayout(NamedTuple):
    """Describes a tensor of shape ``[matrices, m, n]`` whose m rows are sharded over ``worker``'s FSDP group.

    The first ``filled`` matrices hold data, and the rest are zero padding. None means all matrices.
    """

    m: int
    n: int
    matrices: int
    worker: Worker
    filled: int | None = None

    @property
    def shards(self) -> Axis:
        return self.worker.mesh.shards

    @property
    def charged(self) -> int:
        """The number of matrices for which a worker is charged compute, if it works on all of them."""
        return self.connect(self.shards).sent

    def connect(self, axis: Axis) -> StackAxis:
        """Return the collectives of ``axis`` on this stack."""
        return StackAxis(axis, self.filled or self.matrices, self.matrices, self.worker)

    def noise_floor(self, w: Tensor) -> float:
        """Return ``tol`` such that singular values of ``w`` below ``tol * ||w||_F`` are only rounding error."""
        return estimate_noise_floor(self.m, self.n, w.dtype)


class ShardedQR(NamedTuple):
    """The result of the QR factorization of a row-sharded matrix.

    ``q`` has this rank's rows of Q. ``upper`` is R, or None if it was not needed. ``keep`` is False for the columns
    that were zeroed as linearly dependent or as rounding noise, and ``squares`` has the input's squared column norms.
    """

    q: Tensor
    upper: Tensor | None
    keep: Tensor
    squares: Tensor


def to_statistic_dtype(x: Tensor, like: Tensor) -> Tensor:
    """Cast ``x`` to the dtype in which norms and Gram matrices are reduced: that of ``like``, at least float32."""
    return x.to(torch.promote_types(like.dtype, torch.float32))


def time_as_statistics(like: Tensor) -> AbstractContextManager[None]:
    """Time float64 factorizations in the dtype of ``like``, at least float32, in which the published code runs them."""
    return time_matmuls_as(torch.promote_types(like.dtype, torch.float32))


async def gram_qr(
    w: Tensor, passes: GramPasses, layout: StackLayout, blocks: bool = False, needs_upper: bool = False
) -> ShardedQR:
    """Return the QR of row-sharded matrices W (``w``, ``[..., rows, rank]``) by 1 or 2 ``passes`` of Cholesky QR.

    ``passes="auto"`` chooses one algorithm for the whole batch after all-reducing ``W^T W``. If any ``W^T W`` is
    numerically singular, W is all-gathered and factorized whole. Otherwise a second pass runs if ``|Q^T Q - I|`` could
    exceed :data:`ORTHOGONALITY_TOLERANCE`. The traffic of ``"auto"`` thus depends on the data, rounding can decide
    borderline cases, and a GPU synchronizes. The communication log names the extra transfers ``W`` and ``gram again``.

    With ``blocks``, W is split into column blocks, ``[..., matrices, blocks, rows, rank]``, which are factorized
    separately. ``layout`` has the unsharded shape and the FSDP group. ``needs_upper`` asks for R.
    """
    noise = layout.noise_floor(w)

    async def factorize(q: Tensor, part: str, floor: Tensor | None, is_last: bool) -> tuple[GramFactor, Tensor]:
        """Return a pass on ``q``, and the squared norms of its columns."""

        def compute(gram: Tensor) -> tuple[GramFactor, Tensor]:
            lowest = compute_noise_floor(gram, noise, blocks) if floor is None else floor
            factor = factorize_gram(gram, layout.m, lowest, was_sent=layout.shards.size > 1)
            return factor.finish() if is_last else factor, gram.diagonal(dim1=-2, dim2=-1).unsqueeze(-2).clone()

        gram = await layout.connect(layout.shards).sum(q.mT @ q, part, "statistics", -4 if blocks else -3)
        # The shards of one process receive the same Gram matrix, so they share its factorization.
        return layout.worker.ops.apply_shared(compute, gram)

    q = to_statistic_dtype(w, like=w)
    factor, squares = await factorize(q, "gram", None, is_last=passes == 1)
    has_second_pass = passes == 2
    if passes == "auto":
        last = factor.finish()
        if decide(((factor.keep & ~last.keep & (squares > 0)) | ~squares.isfinite()).any(), False):
            return await _gather_and_factorize(w, squares, layout, blocks)
        has_second_pass = decide((factor.estimate_error() > ORTHOGONALITY_TOLERANCE).any(), False)
        factor = factor if has_second_pass else last
    is_rounded = w.dtype != q.dtype
    q = q @ factor.inverse
    upper = factor.upper if needs_upper or is_rounded else None
    if has_second_pass:
        if passes == "auto":
            count = layout.charged * (w.shape[-3] if blocks else 1)
            await record_compute(layout.worker, q.dtype, *cholesky_qr_cost(w.shape[-2], w.shape[-1], count))
        # Every shard has the r x r matrices whole, for all stacks at once, so they would set its peak memory.
        floor = factor.floor
        del factor
        factor, _ = await factorize(q, "gram" if passes == 2 else "gram again", floor, is_last=True)
        q = q @ factor.inverse
        upper = None if upper is None else factor.upper @ upper
    if upper is None:
        return ShardedQR(q, None, factor.keep, squares)
    return ShardedQR(*_drop_noise(PositiveQR(q, upper, factor.keep), w.dtype, layout, blocks), squares)


def _drop_noise(qr: PositiveQR, dtype: torch.dtype, layout: StackLayout, blocks: bool = False) -> PositiveQR:
    """Return the factorization ``qr`` with the unusable columns of Q zeroed, and marked False in its ``keep`` mask.

    Linearly dependent columns are unusable. ``dtype`` is the factorized matrix's dtype. With a 16-bit ``dtype``,
    columns of mere rounding noise are unusable too. ``blocks`` means that ``qr`` has one QR per block of columns.
    """
    q, upper, keep = qr
    if dtype.itemsize < torch.float32.itemsize:
        kept = upper * keep
        start = -3 if blocks else -2
        lengths = kept.diagonal(dim1=-2, dim2=-1).flatten(start + 1)
        norm = kept.flatten(start).norm(dim=-1, keepdim=True)
        keep = keep & ~find_storage_noise(lengths, norm, layout.m, layout.n, dtype).reshape(keep.shape)
    return PositiveQR(torch.where(keep, q, 0.0), mask_with_identity(keep, upper), keep)


async def _gather_and_factorize(w: Tensor, squares: Tensor, layout: StackLayout, blocks: bool) -> ShardedQR:
    count = layout.charged * (w.shape[-3] if blocks else 1)
    await record_compute(layout.worker, w.dtype, householder_qr_cost(layout.m, w.shape[-1], count))
    whole = await layout.connect(layout.shards).gather_rows(w, "W", -4 if blocks else -3)
    result = _drop_noise(positive_qr(whole[..., : layout.m, :], layout.noise_floor(w), blocks), w.dtype, layout, blocks)
    q = layout.shards.share(pad(result.q, (0, 0, 0, whole.shape[-2] - layout.m)), dim=-2)
    return ShardedQR(q, result.upper, result.keep, squares)


async def all_to_all_qr(w: Tensor, make: Callable[[PositiveQR], Tensor], layout: StackLayout) -> tuple[Tensor, Tensor]:
    """Compute the QR of the row-sharded matrices ``w``, using all-to-alls to give each worker some whole matrices.

    ``make`` maps a QR to the matrix to send back, such as Q, and must not depend on R's scale. Columns that are
    linearly dependent or only rounding noise are zeroed. Returns this worker's rows of the result, and a mask that is
    False in the zeroed columns. Without sharding, every replica factorizes all matrices.
    """
    shards = layout.connect(layout.shards)
    low_rank = w.shape[-1]
    whole = await shards.send_to_owners(w, "W")
    q = to_statistic_dtype(whole[..., : layout.m, :], like=w)
    precision = 2 * infer_precision(q).to(q.dtype)  # a codec may have rounded W
    q = q / q.abs().amax(dim=(-2, -1), keepdim=True).clamp_min_(torch.finfo(q.dtype).tiny)  # keeps the squares in range
    q, first, second = run_two_passes(q, layout.noise_floor(w), precision)
    qr = _drop_noise(PositiveQR(q, (second.upper @ first.upper).double(), second.keep), w.dtype, layout)
    with time_as_statistics(w):
        made = make(qr)
    # No entry of a factor exceeds sqrt(r), so a larger sentinel value marks dropped columns without an extra message.
    bound = math.sqrt(low_rank)
    marked = torch.where(qr.keep, made, 2 * bound).to(w.dtype)
    received = await shards.return_from_owners(marked, "Vbar", rows=w.shape[-2])
    kept = received < 1.5 * bound
    return torch.where(kept, received, torch.zeros_like(received)), kept
