"""The operators that a model's passes record, which must not depend on the device that counts them."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from simdist._src.base.compute_types import PassOperators, count_attended_keys
from simdist._src.models.module_adapter.fsdp_units import measure_units
from simdist._src.models.workload import ParamSpec

BATCH, HEADS, LENGTH, WIDTH = 2, 2, 512, 16
DENSE_ATTENTION = 4 * BATCH * LENGTH * LENGTH * WIDTH


class Attention(nn.Module):
    def __init__(self, checkpoint=False, **options):
        super().__init__()
        self.project = nn.Linear(WIDTH, WIDTH)
        self.checkpoint = checkpoint
        self.options = options

    def attend(self, x):
        heads = self.project(x).unflatten(-1, (HEADS, -1)).transpose(1, 2)
        return F.scaled_dot_product_attention(heads, heads, heads, **self.options).sin()

    def forward(self, x):
        if self.checkpoint:
            return torch.utils.checkpoint.checkpoint(self.attend, x, use_reentrant=False)
        return self.attend(x)


def measure(build, device):
    with torch.device(device):
        module = build()
        x = torch.ones(BATCH, LENGTH, WIDTH, requires_grad=True)
    params = dict(module.named_parameters())
    specs = [ParamSpec(name, tuple(param.shape), "matrix") for name, param in params.items()]
    (segment,) = measure_units(module, [lambda: module(x).sum()], params, specs, []).stretches
    return segment


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "share", "forward_passes"),
    [
        (Attention, 1.0, 1),
        (lambda: Attention(is_causal=True), count_attended_keys(LENGTH) / LENGTH, 1),
        (lambda: Attention(is_causal=True, dropout_p=0.5), count_attended_keys(LENGTH) / LENGTH, 1),
        (lambda: Attention(checkpoint=True, is_causal=True), count_attended_keys(LENGTH) / LENGTH, 2),
        (lambda: nn.TransformerEncoderLayer(WIDTH, HEADS, 32, batch_first=True), 1.0, 1),
    ],
)
def test_attention_is_one_kernel_on_every_device(build, share, forward_passes):
    segment = measure(build, "cpu")
    assert measure(build, "meta") == segment
    forward = segment.forward_operators
    backward = segment.backward_operators
    assert (forward.attention_flops, forward.attention_executed) == (DENSE_ATTENTION, share * DENSE_ATTENTION)
    assert backward.attention_flops == (1 + forward_passes) * DENSE_ATTENTION
    assert backward.attention_executed == (1.5 + forward_passes) * share * DENSE_ATTENTION


@pytest.mark.parametrize(("frozen", "products"), [(False, 2), (True, 1)])
def test_a_linear_layer_has_its_closed_form(frozen, products):
    segment = measure(lambda: nn.Linear(WIDTH, 3 * WIDTH).requires_grad_(not frozen), "cpu")
    tokens = BATCH * LENGTH
    operands = tokens * 4 * WIDTH + 3 * WIDTH**2
    assert segment.forward_operators == PassOperators(0, 0, operands, tokens * 3 * WIDTH, 3 * WIDTH**2, 1)
    assert segment.backward_operators == PassOperators(
        0,
        0,
        products * operands,
        tokens * 6 * WIDTH,
        products * 3 * WIDTH**2,
        products,
    )
