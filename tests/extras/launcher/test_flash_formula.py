"""The values and key counts of the FlashAttention stand-in, against masks written out by hand."""

import pytest
import torch
import torch.nn.functional as F

from simdist._src.extras.launcher.kernels.flash_attention import _Call

#: Two queries and four keys. FlashAttention aligns the last query with the last key.
MASKS = [
    ({}, ["1111", "1111"]),
    ({"causal": True}, ["1110", "1111"]),
    ({"causal": True, "window_size": (1, 5)}, ["0110", "0011"]),
    ({"window_size": (0, 1)}, ["0011", "0001"]),
]
SPANS = [(slice(0, 2), slice(0, 4))]


def draw_inputs():
    """Return four query heads, and two heads of keys and values, as [batch, heads, length, d]."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(1, heads, length, 8, generator=generator) for heads, length in ((4, 2), (2, 4), (2, 4))]


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(("options", "rows"), MASKS)
@pytest.mark.parametrize("scale", [None, 0.1])
def test_masks_and_scales_match_torch(options, rows, scale):
    inputs = draw_inputs()
    mask = torch.tensor([[digit == "1" for digit in row] for row in rows])
    out, _ = _Call(*inputs, softmax_scale=scale, **options)._compute(*inputs, SPANS)
    torch.testing.assert_close(out, F.scaled_dot_product_attention(*inputs, mask, scale=scale, enable_gqa=True))


def test_soft_cap_and_slopes_change_the_scores():
    q, k, v = draw_inputs()
    slopes = torch.tensor([0.1, 0.2, 0.3, 0.4])
    _, logsumexp = _Call(q, k, v, softmax_scale=1.0, softcap=3.0, alibi_slopes=slopes)._compute(q, k, v, SPANS)
    distances = torch.tensor([[2, 1, 0, 1], [3, 2, 1, 0]])
    scores = 3 * torch.tanh(q @ k[:, [0, 0, 1, 1]].mT / 3) - slopes[:, None, None] * distances
    torch.testing.assert_close(logsumexp, scores.logsumexp(-1))


def test_packed_sequences_count_their_own_keys():
    spans = [(slice(0, 2), slice(0, 2)), (slice(2, 2), slice(2, 2)), (slice(2, 8), slice(2, 8))]
    assert _Call(*draw_inputs())._count_keys(spans, 8) == (5, 5)  # (2 x 2 + 6 x 6) / 8
