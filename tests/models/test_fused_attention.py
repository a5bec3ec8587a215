"""Fused attention under ``vmap``, which the decoder uses on a GPU."""

import pytest
import torch

from simdist._src.models.decoder_blocks import fused_attention, make_unfused_attention


@pytest.mark.parametrize("in_dims", [(0, 0, 0), (1, None, 0)])
def test_mapped_fused_attention_equals_written_out_attention(in_dims):
    torch.manual_seed(0)
    shapes = [(3, 3, 2, 2, 5, 4), *(((3,) * (dim is not None)) + (3, 2, 5, 4) for dim in in_dims[1:])]
    inputs = [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]

    def differentiate(attend):
        output = torch.func.vmap(attend, in_dims)(*inputs)
        return output, torch.autograd.grad(output.square().sum(), inputs)

    written_out = make_unfused_attention(torch.ones(5, 5, dtype=torch.bool).triu(1))
    torch.testing.assert_close(differentiate(fused_attention), differentiate(written_out))
