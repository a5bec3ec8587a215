"""The FLOPs of a wrapped optimizer's operators, against the leading terms in Golub and Van Loan."""

import pytest
import torch

from simdist._src.training.optimizers.torch_bridge.flop_counter import OptimizerFlopCounter
from simdist._src.worker.linalg.costs import cholesky_cost

N = 48
SQUARE = torch.eye(N).repeat(2, 1, 1)
TALL = torch.eye(2 * N, N)


@pytest.mark.parametrize(
    ("operation", "work", "flops", "kernels"),
    [
        (lambda: torch.linalg.cholesky(SQUARE), "factorisation", 2 * N**3 / 3, cholesky_cost(N, 2).kernels),
        (lambda: torch.linalg.inv(SQUARE), "factorisation", 2 * 2 * N**3, N),
        (lambda: torch.linalg.lu_factor(SQUARE), "factorisation", 2 * 2 * N**3 / 3, N / 2),
        (lambda: torch.geqrf(TALL), "factorisation", 2 * N**2 * (2 * N - N / 3), N / 2),
        (lambda: torch.linalg.qr(TALL), "factorisation", 4 * N**2 * (2 * N - N / 3), 8 + 1.5 * N),
        (lambda: torch.linalg.solve(SQUARE, SQUARE[..., :8]), "factorisation", 2 * (2 * N**3 / 3 + 16 * N**2), N / 2),
        (lambda: torch.linalg.solve_triangular(SQUARE, SQUARE[..., :8], upper=True), "solves", 16 * N**2, None),
    ],
)
def test_a_factorization_has_its_textbook_cost(operation, work, flops, kernels):
    with OptimizerFlopCounter() as counter:
        operation()
    [cost] = [cost for cost in counter.costs if cost.kind == work]
    assert cost.flops == pytest.approx(flops, rel=0.05)
    assert kernels in (None, cost.kernels)


@pytest.mark.parametrize(
    ("operation", "per_element"),
    [
        (lambda x: x.add_(x), 1),
        (lambda x: x.add(x, alpha=0.5), 2),
        (lambda x: x.addcmul(x, x), 3),
        (lambda x: x.lerp_(x, 0.5), 3),
        (lambda x: x.sum(), 1),
        (lambda x: x.clone().double(), 0),
        (lambda x: x[0] * 2, 0),
        (lambda x: torch._foreach_addcdiv_([x, x], [x, x], [x, x]), 6),
        (lambda x: torch._foreach_zero_([x]), 0),
    ],
)
def test_elementwise_work_counts_only_tensors_of_the_parameters_shape(operation, per_element):
    x = torch.ones(5, 7)
    with OptimizerFlopCounter((5, 7)) as counter:
        operation(x)
    assert sum(cost.flops for cost in counter.costs) == 35 * per_element
