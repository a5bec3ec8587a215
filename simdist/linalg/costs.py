"""What matrix algorithms cost, whatever the device: operations by kind of work, numbers moved, kernels launched.

FLOPs of decompositions come from :mod:`simdist.linalg.flops`.

Launches are fitted to what cuSOLVER takes for small matrices, 4 us each: a QR 1.5 for each column and eight
more, Cholesky one for four columns, an SVD twelve for each (docs/costs.md has the timings). QR and SVD are launched
matrix by matrix (pytorch/pytorch#143281), products and Cholesky for a whole batch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from simdist.compute_types import NumberFormat, Work
from simdist.linalg.flops import count_cholesky, count_qr, count_svd, count_triangular_solve

#: of a QR: for each, and for each of its columns
_QR_KERNELS, _QR_COLUMN = 8, 1.5


@dataclass(frozen=True)
class Cost:
    """A piece of an algorithm.

    Attributes:
        flops: operations.
        numbers: that have to be read from and written to memory.
        work: their kind.
        kernels: launches.
        format: of the numbers; "": that of what the algorithm is given.
    """

    flops: float
    numbers: float = 0.0
    work: Work = "products"
    kernels: int = 1
    format: NumberFormat = ""


def summed(costs: Iterable[Cost]) -> list[Cost]:
    """Return one cost for each kind of work and format."""
    found: dict[tuple[Work, NumberFormat], Cost] = {}
    for one in costs:
        known = found.get((one.work, one.format))
        if known is not None:
            flops, numbers = known.flops + one.flops, known.numbers + one.numbers
            one = replace(one, flops=flops, numbers=numbers, kernels=known.kernels + one.kernels)
        found[one.work, one.format] = one
    return list(found.values())


def product(m: int, n: int, k: int, matrices: float = 1) -> Cost:
    """Return the cost of ``[m, k] @ [k, n]``."""
    return Cost(matrices * 2.0 * m * n * k, matrices * (m * k + k * n + m * n))


def newton_schulz(m: int, n: int, steps: int, matrices: float = 1, symmetric: bool = False) -> Cost:
    """Return the cost of quintic steps: with s <= l the sides, ``Y Y^T`` and ``(...) Y`` 2 s^2 l each, ``A A`` 2 s^3.

    Args:
        symmetric: whether kernels compute only half of the two products that are symmetric.
    """
    short, long = min(m, n), max(m, n)
    twins = (2.0 * short**2 * long + 2.0 * short**3) / (2 if symmetric else 1)
    numbers = 3 * short * long + 4 * short**2
    return Cost(matrices * steps * (twins + 2.0 * short**2 * long), matrices * steps * numbers, kernels=3 * steps)


def householder_qr(rows: int, columns: int, matrices: float = 1) -> Cost:
    """Return the cost of QR with Q formed: 2 m r^2 - 2/3 r^3 operations for R, and as many for Q."""
    flops = count_qr(rows, columns)
    return Cost(
        matrices * flops,
        matrices * 3 * rows * columns,
        "factorisation",
        math.ceil(matrices) * (_QR_KERNELS + math.ceil(_QR_COLUMN * columns)),
    )


def cholesky(n: int, matrices: float = 1) -> Cost:
    """Return the cost of the Cholesky factor of an n x n matrix, n^3 / 3 operations."""
    return Cost(matrices * count_cholesky(n), matrices * 2 * n**2, "factorisation", math.ceil(n / 4))


def triangular_solve(rows: int, columns: int, matrices: float = 1) -> Cost:
    """Return the cost of ``[rows, columns]`` times the inverse of a triangle."""
    return Cost(
        matrices * count_triangular_solve(columns, rows), matrices * (2 * rows * columns + columns**2), "solves"
    )


def cholesky_qr(rows: int, columns: int, matrices: float = 1, passes: int = 1) -> tuple[Cost, ...]:
    """Return the cost of Gram matrices, 2 m r^2, of their Cholesky factors, and of solves, m r^2."""
    gram = Cost(matrices * 2.0 * rows * columns**2, matrices * (rows * columns + columns**2))
    return (gram, cholesky(columns, matrices), triangular_solve(rows, columns, matrices)) * passes


def singular_vectors(m: int, n: int, matrices: float = 1) -> Cost:
    """Return the cost of a thin SVD with both factors, by a QR first: 6 l s^2 + 20 s^3 for sides s <= l."""
    short, flops = min(m, n), count_svd(m, n)
    return Cost(matrices * flops, matrices * 3 * m * n, "factorisation", math.ceil(matrices) * 12 * short)


def krylov(m: int, n: int, k: int, width: int, iterations: int, matrices: float = 1) -> tuple[Cost, ...]:
    """Return the cost of randomised block Krylov with blocks of ``width`` columns.

    These are products, QRs, the projection, its small SVD, and the sum of pairs.
    """
    short, long = min(m, n), max(m, n)
    span = min((iterations + 1) * width, short)
    times = 2 * iterations + 1
    blocks = householder_qr(short, width, matrices * (iterations + 1))
    return (
        Cost(matrices * times * 2.0 * m * n * width, matrices * times * m * n, kernels=times),
        blocks,
        householder_qr(short, span, matrices),
        product(span, long, short, matrices),
        singular_vectors(span, long, matrices),
        product(span, long, k, matrices),
        product(short, long, span, matrices),
    )
