"""Orthonormalization of a low-rank update's left factor, by Householder QR or microsoft/dion's Cholesky methods.

All three methods give the same columns up to sign, and the signs cancel in the update because the other factor's
columns flip with them. They differ in GPU speed, rounding error and recorded compute cost.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor

from simdist.linalg.costs import Cost, cholesky_qr_cost, householder_qr_cost, matmul_cost, triangular_solve_cost
from simdist.linalg.meta_tensor_branching import decide
from simdist.linalg.orthonormalize import orthonormalize
from simdist.linalg.sketched_qr import cholesky_q, sketch_rows, sketched_qr
from simdist.linalg.zero_padding import skip_padding
from simdist.optimizers.base import Stack
from simdist.optimizers.cost_accounting import record_compute
from simdist.program import Worker
from simdist.program.random import normal

LeftFactorName = Literal["householder", "rcqr", "cqr"]


def make_left_factor(p: Tensor, name: LeftFactorName, seed: int, step: int, warmup: int) -> Tensor:
    """Return an orthonormal basis for the columns of each n x r matrix in ``p``; zero matrices stay zero.

    ``name`` selects the method. ``householder`` is plain QR. ``rcqr`` (randomized Cholesky QR) sketches every matrix
    with the same Gaussian, resampled at each step from an RNG stream that all workers share. It reduces to plain QR if
    n <= r. ``cqr`` uses RCQR for the first ``warmup`` steps and Cholesky QR afterward, falling back to RCQR for
    matrices on which Cholesky fails. If RCQR fails too, e.g. on dependent columns, Householder QR is used (the
    reference implementation replaces NaNs with zeros instead).
    """
    n, r = p.shape[-2:]
    if name == "householder" or n <= r:
        return orthonormalize(p)
    k = sketch_rows(r)
    sketch = normal((k, n), seed, "left factor", step=step) / math.sqrt(k)
    q, ok = sketched_qr(p, sketch)
    if name == "cqr" and step >= warmup:
        direct, direct_ok = cholesky_q(p)
        q, ok = torch.where(direct_ok, direct, q), direct_ok | ok
    # Only owners see P, so workers can branch differently. That is safe: no value or message depends on the branch.
    return q if decide(ok.all(), planned=True) else torch.where(ok, q, orthonormalize(p))


def left_factor_cost(
    n: int, r: int, name: LeftFactorName, step: int, warmup: int, matrices: float = 1
) -> tuple[Cost, ...]:
    """Return the cost of orthonormalizing ``matrices`` matrices of shape n x r, excluding fallbacks."""
    if name == "householder" or n <= r:
        return (householder_qr_cost(n, r, matrices),)
    cholesky_pass = cholesky_qr_cost(n, r, matrices)
    if name == "cqr" and step >= warmup:
        return cholesky_pass
    k = sketch_rows(r)
    # RCQR: the sketch matmul, its R-only QR, a triangular solve, then one pass of Cholesky QR.
    sketched = householder_qr_cost(k, r, matrices)
    triangle = Cost(sketched.flops / 2, sketched.numbers, "factorisation", sketched.kernels)
    return matmul_cost(k, r, n, matrices), triangle, triangular_solve_cost(n, r, matrices), *cholesky_pass


async def compute_left_factor(
    stack: Stack,
    m: Tensor,
    state: Any,
    compressed: bool,
    worker: Worker,
    method: LeftFactorName,
    warmup: int,
    exchange: Callable[[str, Tensor], Awaitable[tuple[Tensor, Tensor]]] | None = None,
) -> Tensor:
    """Return the left factor ``orth(M^T basis)`` of every matrix; ``m`` holds this worker's rows of momentum M.

    Args:
        exchange: averages P over replicas in a codec. They then repeat the QR, because an encoded U is not orthonormal.
    """
    replicas, shards = worker.mesh.replicas, worker.mesh.shards
    repeats_qr = exchange is not None or (compressed and replicas.one_hop)
    owners = shards if shards.size > 1 or repeats_qr else replicas
    # Step 2: P = M^T V. Each n x r partial product can exceed the shard's size, so it is computed lazily.
    term = partial(_partial_p, len(stack.names))
    if shards.size > 1:
        # Reduce-scatter first, so that only its owner averages each P over replicas, as in microsoft/dion.
        p = await shards.reduce_scatter(worker.ops.lazily(term, m, state.basis), dim=-3, part="P")
        if exchange is not None:
            p, _ = await exchange("P", p)
        elif compressed:
            p = await replicas.mean(p, part="P")
    elif exchange is not None:
        p, _ = await exchange("P", term(m, state.basis))
    elif repeats_qr:
        p = await replicas.mean(worker.ops.lazily(term, m, state.basis), part="P")
    elif compressed:
        p = await replicas.reduce_scatter(worker.ops.lazily(term, m, state.basis), dim=-3, mean=True, part="P")
    else:
        p = replicas.share(term(m, state.basis), dim=-3)
    # Step 3: each owner orthonormalizes its matrices, then U is all-gathered over the owners.
    step = int(state.step)
    cost = left_factor_cost(stack.shape[1], p.shape[-1], method, step, warmup, stack.count // owners.size)
    await record_compute(worker, "orth", p.dtype, *cost)
    u: Tensor = await owners.all_gather(make_left_factor(p, method, worker.seed, step, warmup), dim=-3, part="P")
    return u


def _partial_p(filled: int, m: Tensor, basis: Tensor) -> Tensor:
    """Return this shard's term of ``momentum^T @ basis``; the caller sums it over shards."""
    if 2 * filled > m.shape[-3]:  # multiplying a few zeros is faster than copying the others into a padded result
        return m.mT @ basis
    return skip_padding(lambda m, basis: m.mT @ basis, filled, [m], basis)
