"""FLOPs of the decompositions of one real m x n matrix, shared by optimizers and the model FLOP counter.

These are the leading terms from LAPACK Working Note 41, appendix C, and Golub & Van Loan, *Matrix Computations*
(4th ed.), sections 8.3 and 8.6.
"""

from __future__ import annotations


def count_geqrf(m: int, n: int) -> float:
    """Return the FLOPs of computing R and the Householder reflectors of a QR (LAPACK ``geqrf``)."""
    long = max(m, n)
    short = min(m, n)
    return 2.0 * long * short**2 - 2.0 * short**3 / 3


def count_orgqr(m: int, n: int, k: int) -> float:
    """Return the FLOPs of forming n columns of a QR's m x m Q from k Householder reflectors (LAPACK ``orgqr``)."""
    return 4.0 * m * n * k - 2.0 * (m + n) * k**2 + 4.0 * k**3 / 3


def count_qr(m: int, n: int, mode: str = "reduced") -> float:
    """Return the FLOPs of ``torch.linalg.qr`` in one of its modes.

    >>> round(count_qr(256, 64))
    3844779
    """
    k = min(m, n)
    # Forming the reduced Q costs as much as computing its reflectors.
    return count_geqrf(m, n) + {"r": 0.0, "reduced": count_geqrf(m, k), "complete": count_orgqr(m, m, k)}[mode]


def count_svd(m: int, n: int, full: bool = False, vectors: bool = True) -> float:
    """Return the FLOPs of an m x n SVD; ``full`` is torch's ``full_matrices``, and ``vectors`` includes U and V."""
    long = max(m, n)
    short = min(m, n)
    if not vectors:
        return 2.0 * long * short**2 + 2.0 * short**3
    return 4.0 * long**2 * short + 22.0 * short**3 if full else 6.0 * long * short**2 + 20.0 * short**3


def count_eigh(n: int, vectors: bool = True) -> float:
    """Return the FLOPs of computing a symmetric n x n matrix's eigenvalues and, if ``vectors``, its eigenvectors."""
    return (9.0 if vectors else 4.0 / 3) * n**3


def count_lu(m: int, n: int) -> float:
    """Return the FLOPs of an LU factorization."""
    k = min(m, n)
    return 2.0 * m * n * k - (m + n) * k**2 + 2.0 * k**3 / 3


def count_cholesky(n: int) -> float:
    """Return the FLOPs of a Cholesky factorization."""
    return n**3 / 3


def count_inverse(n: int) -> float:
    """Return the FLOPs of an inverse by LU."""
    return 2.0 * n**3


def count_triangular_solve(n: int, sides: int) -> float:
    """Return the FLOPs of solving an n x n triangular system for ``sides`` right-hand sides."""
    return float(sides * n**2)
