"""FLOPs of decompositions, of solving with them, and of Fourier transforms: the leading terms of the usual counts.

Sources: LAPACK Working Note 41, appendix C (LU, Cholesky, QR, inverses, solves); Golub & Van Loan, *Matrix
Computations*, 4th ed. (symmetric eigenvalues 8.3, others 7.5.6, singular values table 8.6.1). Each is what an ``m x n``
real matrix takes, ``l`` and ``k`` the longer and the shorter of its sides; a complex one takes four times as much. A
transform of N complex numbers takes 5 N log2 N, of real ones half of that (Frigo & Johnson, fftw.org/speed).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from torch import Tensor

from simdist.linalg.flops import (
    count_cholesky,
    count_eigh,
    count_geqrf,
    count_inverse,
    count_lu,
    count_orgqr,
    count_qr,
    count_svd,
    count_triangular_solve,
)
from simdist.workloads.flops.operation import Formula, Operation, first, multiply_adds, size


def _real(flops: float, x: Tensor) -> float:
    """Return FLOPs told for real numbers as those of numbers like ``x``."""
    return multiply_adds(flops / 2, x)


def _matrix(op: Operation, name: str) -> tuple[Tensor, int, int, int]:
    """Return a stack of matrices, how many they are, and their two sizes."""
    x = op.given[name]
    m, n = x.shape[-2:]
    return x, size(x.shape[:-2]), m, n


def _qr(op: Operation) -> float:
    x, count, m, n = _matrix(op, "A")
    return _real(count * count_qr(m, n, op.given.get("mode", "reduced")), x)


def _householder_product(op: Operation) -> float:
    x, count, m, n = _matrix(op, "input")
    return _real(count * count_orgqr(m, n, op.given["tau"].shape[-1]), x)


def _applied_q(op: Operation) -> float:
    """ORMQR: Q times a matrix; here ``n`` is the size of the side that Q is not on."""
    _, count, rows, k = _matrix(op, "self")
    c = op.given["input3"]
    n = c.shape[-1 if op.given.get("left", True) else -2]
    return _real(count * (4.0 * rows * n * k - 2.0 * n * k**2), c)


def _svd(op: Operation) -> float:
    x, count, m, n = _matrix(op, "A")
    given = op.given
    return _real(count * count_svd(m, n, given.get("full_matrices", False), given.get("compute_uv", True)), x)


def _pseudoinverse(op: Operation) -> float:
    """By singular values, and a product of their vectors."""
    x, count, m, n = _matrix(op, "self")
    return _real(count * (count_svd(m, n, False, True) + 2.0 * m * n * min(m, n)), x)


def _eigh(op: Operation) -> float:
    x, count, _, n = _matrix(op, "A")
    return _real(count * count_eigh(n, op.given.get("compute_v", True)), x)


def _least_squares(op: Operation) -> float:
    """By QR: Q^T b and a triangular solve for each right-hand side."""
    x, count, m, n = _matrix(op, "self")
    long, short = max(m, n), min(m, n)
    sides = first(op.out).numel() // n
    return _real(count * count_geqrf(m, n) + sides * (4.0 * long * short - 2.0 * short**2 + short**2), x)


def _square(op: Operation, name: str, cubes: float) -> float:
    """So many times n^3."""
    x, count, _, n = _matrix(op, name)
    return _real(count * cubes * n**3, x)


def _factored(op: Operation, name: str, factor: Callable[[int, int], float]) -> float:
    x, count, m, n = _matrix(op, name)
    return _real(count * factor(m, n), x)


def _solved(op: Operation, name: str, triangles: int, lu: bool = False) -> float:
    """Triangular solves for each right-hand side, after an LU factorization if ``lu``."""
    x, count, _, n = _matrix(op, name)
    sides = first(op.out).numel() // n if n else 0
    return _real(lu * count * count_lu(n, n) + triangles * count_triangular_solve(n, sides), x)


def _transform(op: Operation, real: bool, outwards: bool) -> float:
    """A transform over ``dim``; the real side is what is given, or what comes out."""
    x = first(op.out) if outwards else op.given["self"]
    length = size(x.shape[dim] for dim in op.given["dim"])
    return (2.5 if real else 5.0) * x.numel() * math.log2(max(length, 1))


LINEAR_ALGEBRA: dict[str, Formula] = {
    "linalg_qr": _qr,
    "geqrf": partial(_factored, name="self", factor=count_geqrf),
    "linalg_householder_product": _householder_product,
    "ormqr": _applied_q,
    "linalg_lu": partial(_factored, name="A", factor=count_lu),
    "linalg_lu_factor_ex": partial(_factored, name="A", factor=count_lu),
    "_lu_with_info": partial(_factored, name="self", factor=count_lu),
    "_linalg_det": partial(_factored, name="A", factor=count_lu),
    "_linalg_slogdet": partial(_factored, name="A", factor=count_lu),
    "linalg_inv_ex": partial(_factored, name="A", factor=lambda m, n: count_inverse(n)),
    "_linalg_solve_ex": partial(_solved, name="A", triangles=2, lu=True),
    "linalg_lu_solve": partial(_solved, name="LU", triangles=2),
    "cholesky": partial(_factored, name="self", factor=lambda m, n: count_cholesky(n)),
    "linalg_cholesky_ex": partial(_factored, name="self", factor=lambda m, n: count_cholesky(n)),
    "cholesky_inverse": partial(_square, name="self", cubes=2 / 3),
    "cholesky_solve": partial(_solved, name="input2", triangles=2),
    "linalg_ldl_factor_ex": partial(_factored, name="self", factor=lambda m, n: count_cholesky(n)),
    "linalg_ldl_solve": partial(_solved, name="LD", triangles=2),
    "triangular_solve": partial(_solved, name="A", triangles=1),
    "linalg_solve_triangular": partial(_solved, name="self", triangles=1),
    "linalg_lstsq": _least_squares,
    "_linalg_svd": _svd,
    "linalg_pinv": _pseudoinverse,
    "_linalg_eigh": _eigh,
    "linalg_eig": partial(_square, name="self", cubes=25.0),
    "_linalg_eigvals": partial(_square, name="self", cubes=10.0),
    "linalg_eigvals": partial(_square, name="self", cubes=10.0),
    # five products make the polynomial of degree 18 (Bader, Blanes & Casas, Mathematics 7(12), 2019); how often it is
    # then squared depends on the values
    "linalg_matrix_exp": partial(_square, name="self", cubes=10.0),
    "_fft_c2c": partial(_transform, real=False, outwards=False),
    "_fft_r2c": partial(_transform, real=True, outwards=False),
    "_fft_c2r": partial(_transform, real=True, outwards=True),
}
