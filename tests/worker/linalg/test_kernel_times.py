"""The planned times of Cholesky factorizations and triangular solves, against those measured on an H200."""

import pytest

from simdist import ComputeSettings
from simdist._src.worker.linalg.costs import cholesky_cost, triangular_solve_cost

#: (matrices, rows, rank) -> milliseconds of ``cholesky_ex`` and of ``solve_triangular`` in float32, with torch 2.11.
MEASURED = {
    (1, 768, 48): (0.04, 0.05),
    (48, 768, 48): (0.06, 0.09),
    (1, 768, 192): (0.08, 0.07),
    (6, 768, 192): (0.2, 0.32),
    (48, 768, 192): (0.22, 0.37),
    (24, 2048, 192): (0.22, 0.43),
    (1, 2048, 512): (0.22, 0.22),
    (4, 2048, 512): (0.62, 0.77),
    (32, 2048, 128): (0.18, 0.4),
    (32, 2048, 512): (0.79, 1.75),
    (1, 4096, 1024): (0.37, 0.46),
    (8, 4096, 256): (0.27, 0.77),
    (8, 4096, 1024): (1.71, 3.66),
    (4, 14336, 1024): (1.51, 4.16),
}
H200 = ComputeSettings(device="h200")


def predict_milliseconds(cost):
    return 1e3 * max(cost.flops / H200.rates[cost.work, "float32"], cost.kernels * H200.sheet.launch.value)


@pytest.mark.parametrize("shape", MEASURED, ids=str)
def test_planned_times_fit_the_measured_ones(shape):
    matrices, rows, rank = shape
    cholesky, solve = MEASURED[shape]
    assert predict_milliseconds(cholesky_cost(rank, matrices)) == pytest.approx(cholesky, rel=0.25)
    # The smallest solve takes as long as the measurement's own synchronization.
    assert 0.55 * solve - 0.02 < predict_milliseconds(triangular_solve_cost(rows, rank, matrices)) < 1.25 * solve
