"""Quintic Newton-Schulz iteration, which approximates the polar factor of a matrix."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Literal

import torch
from torch import Tensor

from simdist._src.worker.linalg.fused_products import add_product

CoefficientSet = Literal["jordan", "microsoft", "polar_express"]


@dataclass(frozen=True)
class Coefficients:
    """Coefficients of the Newton-Schulz iteration on a matrix Y: ``Y <- a Y + (b A + c A^2) Y``, ``A = Y Y^T``.

    Attributes:
        steps: one (a, b, c) per iteration; the last is repeated for any further iterations.
        margin: the input is divided by ``margin`` times its Frobenius norm.
        eps: added to that divisor.
        source: paper or repository that the coefficients come from.
    """

    steps: tuple[tuple[float, float, float], ...]
    margin: float
    eps: float
    source: str

    def take(self, count: int) -> Iterator[tuple[float, float, float]]:
        yield from self.steps[:count]
        yield from islice(repeat(self.steps[-1]), max(0, count - len(self.steps)))


COEFFICIENTS: dict[CoefficientSet, Coefficients] = {
    "jordan": Coefficients(((3.4445, -4.7750, 2.0315),), 1.0, 1e-7, "KellerJordan/Muon"),
    "microsoft": Coefficients(
        (
            (4.0848, -6.8946, 2.9270),
            (3.9505, -6.3029, 2.6377),
            (3.7418, -5.5913, 2.3037),
            (2.8769, -3.1427, 1.2046),
            (2.8366, -3.0525, 1.2012),
        ),
        1.0,
        1e-8,
        "microsoft/dion muon.py",
    ),
    "polar_express": Coefficients(
        (
            (8.156554524902461, -22.48329292557795, 15.878769915207462),
            (4.042929935166739, -2.808917465908714, 0.5000178451051316),
            (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
            (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
            (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
        ),
        1.02,
        # The value that microsoft/dion's optimizers pass; a larger eps would shrink the updates of tiny gradients.
        1e-8,
        "arXiv 2505.16932",
    ),
}


def frobenius_norm(x: Tensor) -> Tensor:
    """Return the Frobenius norm of each matrix, ``[..., 1, 1]``, avoiding overflow and underflow of the squares."""
    largest = x.abs().amax(dim=(-2, -1), keepdim=True)
    safe = torch.where(largest > 0, largest, torch.ones_like(largest))
    return largest * (x / safe).square().sum(dim=(-2, -1), keepdim=True).sqrt()


def newton_schulz(
    x: Tensor, coefficients: CoefficientSet = "jordan", steps: int = 5, dtype: torch.dtype | None = None
) -> Tensor:
    """Return an approximate polar factor of each matrix ``[..., m, n]``, in the dtype of ``x``.

    The iteration uses the smaller Gram matrix, and runs in ``dtype`` (default: that of ``x``). The resulting singular
    values are only close to one; how close depends on the coefficients. Zero matrices stay zero.
    """
    table = COEFFICIENTS[coefficients]
    # Dividing by the largest entry first keeps the squares in range.
    largest = torch.maximum(x.amax((-2, -1), keepdim=True), -x.amin((-2, -1), keepdim=True))
    largest = torch.where(largest > 0, largest, 1.0)
    y = torch.div(x, largest, out=torch.empty_like(x, dtype=dtype))
    norm = torch.linalg.vector_norm(y, dim=(-2, -1), keepdim=True, dtype=torch.promote_types(y.dtype, torch.float32))
    y = y.div_((table.margin * norm.clamp_min(1) + table.eps / largest.to(norm.dtype)).to(y.dtype))
    is_tall = x.shape[-2] > x.shape[-1]
    for a, b, c in table.take(steps):
        gram = y.mT @ y if is_tall else y @ y.mT
        polynomial = add_product(gram, gram, gram, b, c)
        y = add_product(y, y, polynomial, a, 1.0) if is_tall else add_product(y, polynomial, y, a, 1.0)
    return y.to(x.dtype)
