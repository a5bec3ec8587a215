"""Device-independent costs of matrix algorithms: FLOPs by kind of work, memory traffic and kernel launches.

FLOP counts of decompositions come from :mod:`simdist._src.worker.linalg.flops`.

Launch counts are fitted to cuSOLVER's times at 4 us per launch (docs/costs.md). QR takes 8 launches plus 1.5 per
column, and SVD 12 per column, for each matrix (pytorch/pytorch#143281). Matmuls and Cholesky run once per batch.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from simdist._src.base.compute_types import OpClass
from simdist._src.worker.linalg.flops import count_cholesky, count_qr, count_svd, count_triangular_solve

#: Kernel launches of a QR per matrix.
_QR_KERNELS = 8
#: Additional kernel launches of a QR per column.
_QR_COLUMN = 1.5


@dataclass(frozen=True)
class Cost:
    """The compute cost of one part of an algorithm.

    Attributes:
        flops: floating-point operations.
        numbers: elements read from or written to memory.
        work: kind of arithmetic, such as matmul, factorization or elementwise.
        kernels: kernel launches.
        is_batched: whether the kernels are launched once for a batch of matrices, instead of once for each.
    """

    flops: float
    numbers: float = 0.0
    work: OpClass = "products"
    kernels: int = 1
    is_batched: bool = True


def matmul_cost(m: int, n: int, k: int, matrices: float = 1) -> Cost:
    """Return the FLOPs and memory traffic of a batch of ``matrices`` products ``[m, k] @ [k, n]``."""
    return Cost(matrices * 2.0 * m * n * k, matrices * (m * k + k * n + m * n))


def householder_qr_cost(rows: int, columns: int, matrices: float = 1) -> Cost:
    """Return the FLOPs, memory traffic and kernel launches of ``matrices`` reduced QRs of ``[rows, columns]``."""
    flops = count_qr(rows, columns)
    return Cost(
        matrices * flops,
        matrices * 3 * rows * columns,
        "factorisation",
        math.ceil(matrices) * (_QR_KERNELS + math.ceil(_QR_COLUMN * columns)),
        is_batched=False,
    )


def cholesky_cost(n: int, matrices: float = 1) -> Cost:
    """Return the compute cost of ``matrices`` Cholesky factorizations of size n x n, at n^3 / 3 FLOPs each."""
    # A single matrix has a faster kernel than a batch.
    kernels = math.ceil(n / 4 + n**2 / 6000 if matrices > 1 else 6 + n / 11)
    return Cost(matrices * count_cholesky(n), matrices * 2 * n**2, "factorisation", kernels)


def triangular_solve_cost(rows: int, columns: int, matrices: float = 1) -> Cost:
    """Return the compute cost of ``matrices`` solves ``X @ inv(R)``, for X ``[rows, columns]`` and triangular R."""
    # torch solves a few matrices one by one. Its batched kernel takes about as long as six of them.
    kernels = min(math.ceil(matrices), 6) * math.ceil(columns / 12)
    flops = matrices * count_triangular_solve(columns, rows)
    return Cost(flops, matrices * (2 * rows * columns + columns**2), "solves", kernels)


def cholesky_qr_cost(rows: int, columns: int, matrices: float = 1, passes: int = 1) -> tuple[Cost, ...]:
    """Return the compute costs of Cholesky QR on ``matrices`` matrices ``[rows, columns]``, repeated ``passes`` times.

    Each pass has four entries: the Gram matrix, its Cholesky factor, the factor's inverse, and the product with that.
    """
    gram = Cost(matrices * 2.0 * rows * columns**2, matrices * (rows * columns + columns**2))
    inverse = triangular_solve_cost(columns, columns, matrices)
    return (gram, cholesky_cost(columns, matrices), inverse, matmul_cost(rows, columns, columns, matrices)) * passes


def svd_cost(m: int, n: int, matrices: float = 1) -> Cost:
    """Return the FLOPs, memory traffic and kernel launches of ``matrices`` thin SVDs of m x n, with U and V."""
    short = min(m, n)
    flops = count_svd(m, n)
    return Cost(
        matrices * flops, matrices * 3 * m * n, "factorisation", math.ceil(matrices) * 12 * short, is_batched=False
    )
