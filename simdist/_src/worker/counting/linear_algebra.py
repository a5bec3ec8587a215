"""Leading-order FLOP formulas for matrix decompositions, linear solves and Fourier transforms.

Sources: LAPACK Working Note 41, appendix C (LU, Cholesky, QR, inverses, solves); Golub & Van Loan, *Matrix
Computations*, 4th ed. (symmetric eigenvalues 8.3, general eigenvalues 7.5.6, singular values table 8.6.1). The formulas
are for a real ``m x n`` matrix; a complex one costs four times as much. An FFT of length N takes 5 N log2 N FLOPs for
complex data and half of that for real data (Frigo & Johnson, fftw.org/speed).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from torch import Tensor

from simdist._src.worker.counting.operation import Formula, Operation, first_output, multiply_adds, shape_numel
from simdist._src.worker.linalg.flops import (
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


def _scale_for_dtype(flops: float, x: Tensor) -> float:
    """Scale a FLOP count for real matrices by four if ``x`` is complex."""
    return multiply_adds(flops / 2, x)


def _matrix(op: Operation, name: str) -> tuple[Tensor, int, int, int]:
    """Return the operator's argument ``name``, a batch of matrices, as (tensor, batch size, rows, columns)."""
    x = op.arguments[name]
    m, n = x.shape[-2:]
    return x, shape_numel(x.shape[:-2]), m, n


def _qr(op: Operation) -> float:
    return _factorization(op, "A", lambda m, n: count_qr(m, n, op.arguments.get("mode", "reduced")))


def _householder_product(op: Operation) -> float:
    return _factorization(op, "input", lambda m, n: count_orgqr(m, n, op.arguments["tau"].shape[-1]))


def _ormqr(op: Operation) -> float:
    """Return the FLOPs of ``torch.ormqr``, which multiplies a matrix by the Q factor of a QR factorization."""
    _, count, rows, k = _matrix(op, "self")
    c = op.arguments["input3"]
    n = c.shape[-1 if op.arguments.get("left", True) else -2]
    return _scale_for_dtype(count * (4.0 * rows * n * k - 2.0 * n * k**2), c)


def _svd(op: Operation) -> float:
    full_matrices = op.arguments.get("full_matrices", False)
    return _factorization(op, "A", lambda m, n: count_svd(m, n, full_matrices, op.arguments.get("compute_uv", True)))


def _pseudoinverse(op: Operation) -> float:
    """Return the FLOPs of a pseudoinverse: an SVD followed by a matmul of the singular vectors."""
    return _factorization(op, "self", lambda m, n: count_svd(m, n, False, True) + 2.0 * m * n * min(m, n))


def _eigh(op: Operation) -> float:
    return _factorization(op, "A", lambda m, n: count_eigh(n, op.arguments.get("compute_v", True)))


def _polar(op: Operation) -> float:
    """Return the FLOPs of a polar decomposition by an SVD, with one matmul for each factor."""
    return _factorization(op, "A", lambda m, n: count_svd(m, n, False, True) + 2.0 * (m + n) * n**2)


def _matrix_square_root(op: Operation) -> float:
    """Return the FLOPs of a symmetric matrix's square root by its eigenvectors, and a matmul of them."""
    return _factorization(op, "self", lambda m, n: count_eigh(n, True) + 2.0 * n**3)


def _least_squares(op: Operation) -> float:
    """Return the FLOPs of least squares: QR, then a product with Q and a triangular solve per right-hand side."""
    x, count, m, n = _matrix(op, "self")
    long, short = max(m, n), min(m, n)
    sides = first_output(op.out).numel() // n
    return _scale_for_dtype(count * count_geqrf(m, n) + sides * (4.0 * long * short - 2.0 * short**2 + short**2), x)


def _square(op: Operation, name: str, cubes: float) -> float:
    """Return the FLOPs of an operator that takes ``cubes * n^3`` for each ``n x n`` input matrix."""
    x, count, _, n = _matrix(op, name)
    return _scale_for_dtype(count * cubes * n**3, x)


def _factorization(op: Operation, name: str, factor: Callable[[int, int], float]) -> float:
    x, count, m, n = _matrix(op, name)
    return _scale_for_dtype(count * factor(m, n), x)


def _solve(op: Operation, name: str, triangles: int, lu: bool = False) -> float:
    """Return the FLOPs of a linear solve: ``triangles`` triangular solves per right-hand side, plus LU if ``lu``."""
    x, count, _, n = _matrix(op, name)
    sides = first_output(op.out).numel() // n if n else 0
    return _scale_for_dtype(lu * count * count_lu(n, n) + triangles * count_triangular_solve(n, sides), x)


def _transform(op: Operation, real: bool, outwards: bool) -> float:
    """Return the FLOPs of an FFT, taking its length from the output if ``outwards`` is true, else from the input."""
    x = first_output(op.out) if outwards else op.arguments["self"]
    length = shape_numel(x.shape[dim] for dim in op.arguments["dim"])
    return (2.5 if real else 5.0) * x.numel() * math.log2(max(length, 1))


LINALG_FORMULAS: dict[str, Formula] = {
    "linalg_qr": _qr,
    "geqrf": partial(_factorization, name="self", factor=count_geqrf),
    "linalg_householder_product": _householder_product,
    "ormqr": _ormqr,
    "linalg_lu": partial(_factorization, name="A", factor=count_lu),
    "linalg_lu_factor_ex": partial(_factorization, name="A", factor=count_lu),
    "_lu_with_info": partial(_factorization, name="self", factor=count_lu),
    "_linalg_det": partial(_factorization, name="A", factor=count_lu),
    "_linalg_slogdet": partial(_factorization, name="A", factor=count_lu),
    "linalg_inv_ex": partial(_factorization, name="A", factor=lambda m, n: count_inverse(n)),
    "_linalg_solve_ex": partial(_solve, name="A", triangles=2, lu=True),
    "linalg_lu_solve": partial(_solve, name="LU", triangles=2),
    "cholesky": partial(_factorization, name="self", factor=lambda m, n: count_cholesky(n)),
    "linalg_cholesky_ex": partial(_factorization, name="self", factor=lambda m, n: count_cholesky(n)),
    "cholesky_inverse": partial(_square, name="self", cubes=2 / 3),
    "cholesky_solve": partial(_solve, name="input2", triangles=2),
    "linalg_ldl_factor_ex": partial(_factorization, name="self", factor=lambda m, n: count_cholesky(n)),
    "linalg_ldl_solve": partial(_solve, name="LD", triangles=2),
    "triangular_solve": partial(_solve, name="A", triangles=1),
    "linalg_solve_triangular": partial(_solve, name="self", triangles=1),
    "linalg_lstsq": _least_squares,
    "_linalg_svd": _svd,
    "linalg_pinv": _pseudoinverse,
    "_linalg_eigh": _eigh,
    "linalg_polar": _polar,
    "linalg_matrix_sqrth": _matrix_square_root,
    "linalg_eig": partial(_square, name="self", cubes=25.0),
    "_linalg_eigvals": partial(_square, name="self", cubes=10.0),
    "linalg_eigvals": partial(_square, name="self", cubes=10.0),
    # The degree-18 polynomial takes five matmuls (Bader, Blanes & Casas, Mathematics 7(12), 2019). The squarings that
    # follow depend on the values and are not counted.
    "linalg_matrix_exp": partial(_square, name="self", cubes=10.0),
    "_fft_c2c": partial(_transform, real=False, outwards=False),
    "_fft_r2c": partial(_transform, real=True, outwards=False),
    "_fft_c2r": partial(_transform, real=True, outwards=True),
}
