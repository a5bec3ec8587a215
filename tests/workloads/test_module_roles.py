"""A parameter's role follows from what is computed with it, on values and on shapes alone."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call

from simdist.workloads.module_adapter.param_roles import Use, used_as
from tests.workloads import user_roles as user

X = torch.randn(6, user.D)
TOKENS = torch.randint(0, user.V, (6,))
IMAGES = torch.randn(2, 1, 8, 8)

CASES: dict[str, tuple[type[nn.Module], Any, dict[str, Use]]] = {
    "a head that is registered first": (
        user.HeadFirst,
        X,
        {"head.weight": Use("head"), "inlet.weight": Use("matrix"), "hidden.weight": Use("matrix")},
    ),
    "a head that is the embedding": (
        user.TiedByFunction,
        TOKENS,
        {"wte.weight": Use("embedding"), "up.weight": Use("matrix"), "down.weight": Use("matrix")},
    ),
    "weights of (in, out)": (
        user.Transposed,
        X,
        {"c_attn.weight": Use("matrix"), "c_proj.weight": Use("matrix"), "score.weight": Use("head")},
    ),
    "two heads, and a table": (
        user.TwoHeads,
        X,
        {
            "body.weight": Use("matrix"),
            "policy.weight": Use("head"),
            "value.weight": Use("head"),
            "bias_table": Use("embedding"),
        },
    ),
    "learned queries, positions and gains": (
        user.Latents,
        X,
        {
            "latents": Use("embedding"),
            "q.weight": Use("matrix"),
            "kv.weight": Use("matrix"),
            "out.weight": Use("head"),
        },
    ),
    "einsum, experts": (
        user.Einsum,
        X,
        {"w": Use("matrix", stacked=True), "experts": Use("matrix", stacked=True), "head.weight": Use("head")},
    ),
    "all kinds of kernels": (
        user.Convolutions,
        IMAGES,
        {
            "stem.weight": Use("embedding"),
            "depthwise.weight": Use("matrix"),
            "down.weight": Use("matrix"),
            "up.weight": Use("matrix"),
            "out.weight": Use("head"),
        },
    ),
    "a function of the user's own": (
        user.Custom,
        X,
        {"inlet.weight": Use("matrix"), "hidden.weight": Use("matrix"), "head.weight": Use("head")},
    ),
}


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("case", CASES)
def test_uses(case: str, device: str) -> None:
    make, x, expected = CASES[case]
    with torch.device(device):
        module = make()
    leaves: dict[str, Tensor] = {name: p.detach().requires_grad_() for name, p in module.named_parameters()}
    value = functional_call(module, leaves, (x.to(device),)).sum()
    found = used_as(value, leaves, module)
    assert {name: use for name, use in found.items() if use.role != "vector"} == expected
    assert found.keys() == leaves.keys()
