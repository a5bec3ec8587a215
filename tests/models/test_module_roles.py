"""A parameter's role is inferred from how it is used, on both real and meta tensors."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call

from simdist._src.models.module_adapter.param_roles import infer_layouts
from simdist._src.worker.program.weight_layout import WeightLayout
from tests.models import user_roles as user

X = torch.randn(6, user.D)
TOKENS = torch.randint(0, user.V, (6,))
IMAGES = torch.randn(2, 1, 8, 8)

CASES: dict[str, tuple[type[nn.Module], Any, dict[str, WeightLayout]]] = {
    "a head that is registered first": (
        user.HeadFirst,
        X,
        {
            "head.weight": WeightLayout("head"),
            "inlet.weight": WeightLayout("matrix"),
            "hidden.weight": WeightLayout("matrix"),
        },
    ),
    "a head that is the embedding": (
        user.TiedByFunction,
        TOKENS,
        {
            "wte.weight": WeightLayout("embedding"),
            "up.weight": WeightLayout("matrix"),
            "down.weight": WeightLayout("matrix"),
        },
    ),
    "weights of (in, out)": (
        user.Transposed,
        X,
        {
            "c_attn.weight": WeightLayout("matrix", inputs_first=True),
            "c_proj.weight": WeightLayout("matrix", inputs_first=True),
            "score.weight": WeightLayout("head"),
        },
    ),
    "two heads, and a table": (
        user.TwoHeads,
        X,
        {
            "body.weight": WeightLayout("matrix"),
            "policy.weight": WeightLayout("head"),
            "value.weight": WeightLayout("head"),
            "bias_table": WeightLayout("embedding"),
        },
    ),
    "learned queries, positions and gains": (
        user.Latents,
        X,
        {
            "latents": WeightLayout("embedding"),
            "q.weight": WeightLayout("matrix"),
            "kv.weight": WeightLayout("matrix"),
            "out.weight": WeightLayout("head"),
        },
    ),
    "einsum, experts": (
        user.Einsum,
        X,
        {
            "w": WeightLayout("matrix", inputs_first=True),
            "experts": WeightLayout("matrix", stacked=True, inputs_first=True),
            "head.weight": WeightLayout("head"),
        },
    ),
    "all kinds of kernels": (
        user.Convolutions,
        IMAGES,
        {
            "stem.weight": WeightLayout("embedding"),
            "depthwise.weight": WeightLayout("matrix"),
            "down.weight": WeightLayout("matrix"),
            "up.weight": WeightLayout("matrix", inputs_first=True),
            "out.weight": WeightLayout("head"),
        },
    ),
    "a function of the user's own": (
        user.Custom,
        X,
        {
            "inlet.weight": WeightLayout("matrix"),
            "hidden.weight": WeightLayout("matrix"),
            "head.weight": WeightLayout("head"),
        },
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("case", CASES)
def test_uses(case: str, device: str) -> None:
    make, x, expected = CASES[case]
    with torch.device(device):
        module = make()
    leaves: dict[str, Tensor] = {name: p.detach().requires_grad_() for name, p in module.named_parameters()}
    value = functional_call(module, leaves, (x.to(device),)).sum()
    found = infer_layouts(value, leaves, module)
    assert {name: use for name, use in found.items() if use.role != "vector"} == expected
    assert found.keys() == leaves.keys()
