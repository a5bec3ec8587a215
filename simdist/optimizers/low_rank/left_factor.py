"""Orthonormalization of a low-rank update's left factor, by Householder QR or microsoft/dion's Cholesky methods.

All three methods give the same columns up to sign, and the signs cancel in the update because the other factor's
columns flip with them. They differ in GPU speed, rounding error and recorded compute cost.
"""

from __future__ import annotations

import math
from typing import Literal

import torch
from torch import Tensor

from simdist.linalg.costs import Cost, cholesky_qr_cost, householder_qr_cost, matmul_cost, triangular_solve_cost
from simdist.linalg.meta_tensor_branching import decide
from simdist.linalg.orthonormalize import orthonormalize
from simdist.linalg.sketched_qr import cholesky_q, sketch_rows, sketched_qr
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
