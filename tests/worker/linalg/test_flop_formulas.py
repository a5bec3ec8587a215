"""Built-in and torch optimizers count the same FLOPs for a decomposition."""

from __future__ import annotations

import pytest
import torch

from simdist._src.training.optimizers.torch_bridge.flop_counter import OptimizerFlopCounter
from simdist._src.worker.linalg.costs import householder_qr_cost, svd_cost

CASES = {
    "qr": (torch.linalg.qr, 3_844_779),
    "qr as built in": (torch.linalg.qr, householder_qr_cost(256, 64).flops),
    "r only": (lambda x: torch.linalg.qr(x, mode="r"), 1_922_389),
    "qr in two calls": (lambda x: torch.linalg.householder_product(*torch.geqrf(x)), 3_844_779),
    "svd": (lambda x: torch.linalg.svd(x, full_matrices=False), svd_cost(256, 64).flops),
    "values only": (lambda x: torch.ops.aten._linalg_svd(x, False, False), 2 * 256 * 64**2 + 2 * 64**3),
    "batched solve": (lambda x: torch.linalg.solve(x[:64].expand(3, 64, 64), x[:64, :2]), 2 * 64**3 + 12 * 64**2),
}


@pytest.mark.parametrize("case", CASES)
def test_flops_of_a_256_by_64_matrix(case):
    function, expected = CASES[case]
    x = torch.eye(256, 64)
    with OptimizerFlopCounter() as count:
        function(x)
    assert sum(cost.flops for cost in count.costs) == pytest.approx(expected, abs=1)
