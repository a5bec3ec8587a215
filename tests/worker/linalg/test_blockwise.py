"""Blockwise evaluation gives the same bits as evaluating the whole tensors."""

import pytest
import torch

from simdist._src.worker.linalg import blockwise


def formula(grad, state, scale):
    square = 0.9 * state + 0.1 * grad.square()
    return grad / (square / scale).sqrt(), square


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("first", "second"), [((5, 3, 7, 11), (1, 3, 7, 11)), ((1001,), (1001,)), ((3, 333), (333,)), ((1, 999), (2, 999))]
)
def test_blocks_change_no_bits(monkeypatch, first, second, dtype):
    monkeypatch.setattr(blockwise, "BLOCK_ELEMENTS", 50)
    generator = torch.Generator().manual_seed(0)
    grad, state = (torch.rand(shape, generator=generator).to(dtype) for shape in (first, second))
    operands = grad, state, torch.tensor(0.3, dtype=torch.float64)
    torch.testing.assert_close(blockwise.map_blockwise(formula, *operands), formula(*operands), rtol=0, atol=0)
