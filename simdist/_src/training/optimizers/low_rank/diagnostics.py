"""Diagnostics of the low-rank optimizers (Dion family). Measuring them costs no simulated bytes or time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.linalg.orthonormalize import leading_columns_mask
from simdist._src.worker.program import Worker
from simdist._src.worker.program.replica_drift import measure_drift

if TYPE_CHECKING:
    from simdist._src.training.optimizers.low_rank.intermediates import StepIntermediates


async def record_low_rank_diagnostics(
    stack: Stack, worker: Worker, seen: StepIntermediates, buffer: Tensor, more: dict[str, Tensor]
) -> None:
    """Record one diagnostics row per matrix.

    ``buffer`` is the residual R after the step, ``[..., matrices, rows, cols]``, and ``more`` holds optimizer-specific
    columns. Below, G is the gradient, M is G plus the previous residual, U is the orthonormal rank-r left factor, W = M
    U, and Vbar is W after normalization or orthonormalization. D = Vbar U^T is the update, P is the projector onto
    span(U), and KF_r(M) is the sum of the r largest singular values of M. Angles are measured between subspaces on U's
    side.

    - ``rank``: r at this step;
    - ``nu``: ||Vbar||_op = ||D||_op; 1 for orthonormal factors, in [1, sqrt r] for unit-norm columns;
    - ``delta``: KF_r(M) - <M, D>, the suboptimality of the power iteration; nonnegative if nu <= 1;
    - ``kf_ratio``: <M, D> / (nu KF_r(M)), at most 1: the alignment of D relative to the best update of the same norm;
    - ``residual_ratio``: ||R||_F / ||G||_F, the residual after the step relative to this step's gradient;
    - ``reentry``: ||P R'||_F / ||G||_F, the part of the previous residual R' that enters this update;
    - ``tracking_error``: eps_hat = ||M - W U^T||_F / ||M||_F, the fraction of M outside the tracked subspace;
    - ``eps_code``: sine of the largest principal angle between span(U) and the top r singular vectors of M;
    - ``eps_paper``: the same between the top r singular vectors of M and those of G;
    - ``gap_ratio``: sigma_(r+1) / sigma_r of M;
    - ``sign_fraction``: fraction of columns with <w_j, vbar_j> < 0, which are ascent directions;
    - ``effective_rank``: exp(entropy of ||w_j|| / sum ||w||), as used by the rank controller;
    - ``column_norm_ratio``: largest over smallest nonzero column norm of W;
    - ``state_norm``, ``state_drift``: :func:`simdist._src.worker.program.replica_drift.measure_drift` of the residual
      over replicas.

    M and G are first averaged over replicas; if replicas keep their own residuals, U and W already belong to that
    average. ``residual_ratio``, ``reentry`` and ``tracking_error`` average squared norms instead. A ratio with a zero
    denominator is recorded as zero. The angles are meaningless if singular values r and r+1 are equal. r excludes
    trailing zero columns of U.
    """
    mesh = worker.mesh.measuring()
    before = seen.accumulated - seen.gradient
    # Broadcast the worker dimensions: every term has those of M = G + R, except possibly the gradient.
    terms = (buffer, seen.gradient, seen.accumulated - seen.captured, seen.accumulated, before @ seen.u)
    sums = [term.double().square().sum(dim=(-2, -1)) for term in terms]
    squares = torch.stack(torch.broadcast_tensors(*sums), dim=-1)
    squares = await mesh.replicas.mean(await mesh.shards.sum(squares))
    w, vbar = seen.w.double(), seen.vbar.double()
    gram = await mesh.replicas.mean(await mesh.shards.sum(vbar.mT @ vbar))
    columns = torch.stack([(w * vbar).sum(dim=-2), w.square().sum(dim=-2)], dim=-1)
    columns = await mesh.replicas.mean(await mesh.shards.sum(columns))
    spectrum = await _spectrum(stack, worker, seen)
    drift = await measure_drift(worker, buffer)

    nu = _largest_eigenvalue(gram).sqrt()
    inner, ky_fan = columns[..., 0].sum(dim=-1), spectrum[..., 0]
    lengths = columns[..., 1].sqrt() + 1e-300  # zero columns contribute no entropy
    shares = lengths / lengths.sum(dim=-1, keepdim=True)
    nonzero = columns[..., 1] > 0
    shortest = torch.where(nonzero, lengths, torch.inf).amin(dim=-1)
    metrics = {
        "nu": nu,
        "delta": ky_fan - inner,
        "kf_ratio": _ratio(inner, nu * ky_fan),
        "residual_ratio": _ratio(squares[..., 0], squares[..., 1]).sqrt(),
        "reentry": _ratio(squares[..., 4], squares[..., 1]).sqrt(),
        "tracking_error": _ratio(squares[..., 2], squares[..., 3]).sqrt(),
        "eps_code": spectrum[..., 2],
        "eps_paper": spectrum[..., 3],
        "gap_ratio": spectrum[..., 1],
        "sign_fraction": (columns[..., 0] < 0).double().mean(dim=-1),
        "effective_rank": torch.special.entr(shares).sum(dim=-1).exp(),
        "column_norm_ratio": torch.where(nonzero.any(dim=-1), lengths.amax(dim=-1) / shortest, 0.0),
        "state_norm": drift.norm,
        "state_drift": drift.drift,
        "rank": torch.full_like(nu, vbar.shape[-1]),
        **more,
    }
    for i, name in enumerate(stack.names):
        worker.observe(matrix=name, **{key: value[..., i] for key, value in metrics.items()})


async def _spectrum(stack: Stack, worker: Worker, seen: StepIntermediates) -> Tensor:
    """Return four SVD-based diagnostics per matrix, ``[..., matrices, 4]``.

    They are the sum of the top ``rank`` singular values, then ``gap_ratio``, ``eps_code`` and ``eps_paper`` as defined
    in :func:`record_low_rank_diagnostics`. Each worker computes the SVDs of its share of the matrices.
    """
    mesh = worker.mesh.measuring()
    owners = StackAxis(mesh.shards if stack.mesh.shards > 1 else mesh.replicas, stack.count, stack.count, worker)
    u = owners.select_owned(seen.u.double())
    active = leading_columns_mask(u)

    async def owned(rows: Tensor) -> tuple[Tensor, Tensor]:
        whole = await mesh.shards.all_gather(await mesh.replicas.mean(rows.double()), dim=-2)
        matrices = owners.select_owned(whole)[..., : stack.shape[0], :]
        values, vectors = _safe_svd(matrices, u.shape[-1], by_gram=rows.dtype != torch.float64)
        return values, vectors * active

    values, m_vectors = await owned(seen.accumulated)
    _, g_vectors = await owned(seen.gradient)
    ky_fan = (values[..., : u.shape[-1]] * active.squeeze(-2)).sum(dim=-1)
    count = active.sum(dim=-1)  # [..., c, 1]
    last = values.gather(-1, (count - 1).clamp(min=0)).squeeze(-1)
    beyond = pad(values, (0, 1)).gather(-1, count).squeeze(-1)
    metrics = torch.stack(
        [ky_fan, _ratio(beyond, last), _largest_sine(u, m_vectors), _largest_sine(m_vectors, g_vectors)], dim=-1
    )
    # Gather along the stack dimension, which is now second to last.
    spectrum: Tensor = await owners.axis.all_gather(owners.add_idle_ranks(metrics), dim=-2)
    return spectrum[..., : stack.count, :]


def _safe_svd(x: Tensor, rank: int, by_gram: bool) -> tuple[Tensor, Tensor]:
    """Return the singular values and the first ``rank`` right singular vectors (as columns) of each float64 matrix.

    A non-finite matrix gets NaN singular values instead of raising, so that the run's loss check reports the
    divergence.

    Args:
        by_gram: Decompose the smaller Gram matrix, which is several times as fast. Its errors of up to 1e-8 of the
            largest singular value are below the rounding error of matrices that were computed in float32.
    """
    finite = torch.isfinite(x).all(dim=-1).all(dim=-1)[..., None]
    x = torch.where(finite.unsqueeze(-1), x, 0.0)
    if by_gram:
        wide = x.shape[-2] < x.shape[-1]
        squares, vectors = torch.linalg.eigh(x @ x.mT if wide else x.mT @ x)
        values, vectors = squares.flip(-1).clamp(min=0).sqrt(), vectors[..., -rank:].flip(-1)
        if wide:
            # These are the left vectors. Unlike a division by the singular values, QR also handles zero ones.
            vectors = torch.linalg.qr(x.mT @ vectors).Q
    else:
        _, values, vt = torch.linalg.svd(x, full_matrices=False)
        vectors = vt.mT[..., :rank]
    return torch.where(finite, values, torch.nan), vectors


def _largest_sine(one: Tensor, other: Tensor) -> Tensor:
    """Return the sine of the largest principal angle between two orthonormal bases, ignoring zero columns."""
    outside = one - other @ (other.mT @ one)
    return _largest_eigenvalue(outside.mT @ outside).sqrt().clamp(max=1)


def _largest_eigenvalue(symmetric: Tensor) -> Tensor:
    """Return the largest eigenvalue of each matrix, clamped to at least zero; NaN for a non-finite matrix."""
    finite = torch.isfinite(symmetric).all(dim=-1).all(dim=-1)
    values = torch.linalg.eigvalsh(symmetric.nan_to_num(0.0, 0.0, 0.0))[..., -1].clamp(min=0)
    return torch.where(finite, values, torch.nan)


def _ratio(numerator: Tensor, denominator: Tensor) -> Tensor:
    return torch.where(
        denominator > 0, numerator / torch.where(denominator > 0, denominator, torch.ones_like(denominator)), 0.0
    )
