"""FLOPs of decompositions and transforms match textbook counts, on both the CPU and the meta device."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.models.flops.counter import FORMULAS
from simdist._src.worker.counting.operation import Operation
from tests.models.counting import DEVICES, counted, on, x

M, N = 64, 48


def square(n: int = N) -> Tensor:
    a = x(n, n, grad=False)
    return a @ a.mT / n + torch.eye(n)


def lu(m: int, n: int) -> int:
    """Gaussian elimination: at each pivot a multiply-add for every number below and to the right."""
    return sum(2 * (m - k - 1) * (n - k - 1) for k in range(min(m, n)))


def householder(m: int, n: int) -> int:
    """At each column a product with the reflection's vector and an update, 2 multiply-adds for each number left."""
    return sum(4 * (m - k) * (n - k) for k in range(min(m, n)))


def cholesky(n: int) -> int:
    """Elimination of one triangle."""
    return sum((n - k) * (n - k + 1) for k in range(1, n))


#: what torch runs, and what the loops of the textbook do: they differ in lower orders only
TEXTBOOK: dict[str, tuple[Callable[..., Any], tuple[Tensor, ...], float]] = {
    "lu": (torch.linalg.lu_factor, (square(),), lu(N, N)),
    "lu, tall": (torch.linalg.lu_factor, (x(M, N, grad=False),), lu(M, N)),
    "determinant": (torch.linalg.det, (square(),), lu(N, N)),
    "inverse": (torch.linalg.inv, (square(),), 2 * N**3),
    "cholesky": (torch.linalg.cholesky, (square(),), cholesky(N)),
    "cholesky of a stack": (torch.linalg.cholesky, (square().expand(5, N, N),), 5 * cholesky(N)),
    "R of QR": (lambda a: torch.linalg.qr(a, "r"), (x(M, N, grad=False),), householder(M, N)),
    # Q is made by as many reflections again
    "QR": (torch.linalg.qr, (x(M, N, grad=False),), 2 * householder(M, N)),
    "QR, wide": (torch.linalg.qr, (x(N, M, grad=False),), householder(M, N) + householder(N, N)),
    # two triangular solves for each right-hand side
    "solve": (torch.linalg.solve, (square(), x(N, 7, grad=False)), lu(N, N) + 2 * 7 * N**2),
    "solve a vector": (torch.linalg.solve, (square(), x(N, grad=False)), lu(N, N) + 2 * N**2),
    "triangular solve": (
        lambda a, b: torch.linalg.solve_triangular(a, b, upper=False),
        (square().tril(), x(N, 7, grad=False)),
        7 * N**2,
    ),
}


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("name", TEXTBOOK)
def test_a_decomposition_costs_what_the_textbooks_loop_does(name: str, device: str) -> None:
    function, given, expected = TEXTBOOK[name]
    found = counted(function, *on(device, given))
    assert found.unknown is None
    assert found.forward == pytest.approx(expected, rel=0.06)


#: Golub & Van Loan, 4th ed.: sections 8.3 and 7.5.6, table 8.6.1; and products that make a power or an exponential
PUBLISHED: dict[str, tuple[Callable[..., Any], tuple[Tensor, ...], float]] = {
    "eigh": (torch.linalg.eigh, (square(),), 9 * N**3),
    # the values' gradients need the vectors
    "eigvalsh": (torch.linalg.eigvalsh, (square().requires_grad_(),), 9 * N**3),
    "eig": (torch.linalg.eig, (square(),), 25 * N**3),
    "svd": (lambda a: torch.linalg.svd(a, full_matrices=False), (x(M, N, grad=False),), 6 * M * N**2 + 20 * N**3),
    "svdvals": (torch.linalg.svdvals, (x(M, N),), 6 * M * N**2 + 20 * N**3),
    "pinv": (torch.linalg.pinv, (x(M, N, grad=False),), 6 * M * N**2 + 20 * N**3 + 2 * M * N**2),
    "power of 8": (lambda a: torch.linalg.matrix_power(a, 8), (square(),), 3 * 2 * N**3),
    "exponential": (torch.linalg.matrix_exp, (square(),), 5 * 2 * N**3),
    "complex": (torch.linalg.eigh, (square().to(torch.cfloat),), 4 * 9 * N**3),
    # 5 N log2 N, and half of that for real numbers (fftw.org/speed)
    "fft": (torch.fft.fft, (x(3, 64, grad=False, dtype=torch.cfloat),), 3 * 5 * 64 * math.log2(64)),
    "rfft": (torch.fft.rfft, (x(3, 64, grad=False),), 3 * 2.5 * 64 * math.log2(64)),
    "fft2": (torch.fft.fft2, (x(3, 16, 8, grad=False, dtype=torch.cfloat),), 3 * 5 * 128 * math.log2(128)),
    "irfft": (torch.fft.irfft, (x(3, 33, grad=False, dtype=torch.cfloat),), 3 * 2.5 * 64 * math.log2(64)),
}


@pytest.mark.external
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("name", PUBLISHED)
def test_a_decomposition_costs_what_is_published(name: str, device: str) -> None:
    function, given, expected = PUBLISHED[name]
    found = counted(function, *on(device, given))
    assert found.unknown is None
    assert found.forward == pytest.approx(expected)


def test_a_backward_pass_through_a_decomposition_is_counted_as_what_torch_makes_of_it() -> None:
    a = square().requires_grad_()
    found = counted(torch.linalg.inv, a)
    # two products with the inverse
    assert (found.backward, found.unknown) == (2 * 2 * N**3, None)


def test_least_squares_cost_a_qr_and_its_right_hand_sides() -> None:
    """LAPACK's driver by QR; there is none on the meta device."""
    given = x(M, N, grad=False), x(M, 7, grad=False)
    expected = householder(M, N) + 7 * (4 * M * N - 2 * N**2 + N**2)
    assert counted(torch.linalg.lstsq, *given).forward == pytest.approx(expected, rel=0.06)


@pytest.mark.parametrize(
    ("name", "given", "expected"),
    [
        ("_linalg_eigh", {"A": square(), "compute_v": False}, 4 / 3 * N**3),
        ("_linalg_eigvals", {"self": square()}, 10 * N**3),
        ("_linalg_svd", {"A": x(M, N, grad=False), "compute_uv": False}, 2 * M * N**2 + 2 * N**3),
    ],
)
def test_values_without_vectors_cost_less(name: str, given: dict[str, Any], expected: float) -> None:
    """torch computes the vectors nevertheless while operations are watched, so this is the formula alone."""
    assert FORMULAS[name](Operation(given, None)) == pytest.approx(expected)
