"""A parameter's role is inferred from how it is used, on both real and meta tensors."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call

from simdist.workloads.module_adapter.param_roles import InferredRole, infer_roles
from tests.workloads import user_roles as user

X = torch.randn(6, user.D)
TOKENS = torch.randint(0, user.V, (6,))
IMAGES = torch.randn(2, 1, 8, 8)

CASES: dict[str, tuple[type[nn.Module], Any, dict[str, InferredRole]]] = {
    "a head that is registered first": (
        user.HeadFirst,
        X,
        {
            "head.weight": InferredRole("head"),
            "inlet.weight": InferredRole("matrix"),
            "hidden.weight": InferredRole("matrix"),
        },
    ),
    "a head that is the embedding": (
        user.TiedByFunction,
        TOKENS,
        {
            "wte.weight": InferredRole("embedding"),
            "up.weight": InferredRole("matrix"),
            "down.weight": InferredRole("matrix"),
        },
    ),
    "weights of (in, out)": (
        user.Transposed,
        X,
        {
            "c_attn.weight": InferredRole("matrix"),
            "c_proj.weight": InferredRole("matrix"),
            "score.weight": InferredRole("head"),
        },
    ),
    "two heads, and a table": (
        user.TwoHeads,
        X,
        {
            "body.weight": InferredRole("matrix"),
            "policy.weight": InferredRole("head"),
            "value.weight": InferredRole("head"),
            "bias_table": InferredRole("embedding"),
        },
    ),
    "learned queries, positions and gains": (
        user.Latents,
        X,
        {
            "latents": InferredRole("embedding"),
            "q.weight": InferredRole("matrix"),
            "kv.weight": InferredRole("matrix"),
            "out.weight": InferredRole("head"),
        },
    ),
    "einsum, experts": (
        user.Einsum,
        X,
        {
            "w": InferredRole("matrix", stacked=True),
            "experts": InferredRole("matrix", stacked=True),
            "head.weight": InferredRole("head"),
        },
    ),
    "all kinds of kernels": (
        user.Convolutions,
        IMAGES,
        {
            "stem.weight": InferredRole("embedding"),
            "depthwise.weight": InferredRole("matrix"),
            "down.weight": InferredRole("matrix"),
            "up.weight": InferredRole("matrix"),
            "out.weight": InferredRole("head"),
        },
    ),
    "a function of the user's own": (
        user.Custom,
        X,
        {
            "inlet.weight": InferredRole("matrix"),
            "hidden.weight": InferredRole("matrix"),
            "head.weight": InferredRole("head"),
        },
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
    found = infer_roles(value, leaves, module)
    assert {name: use for name, use in found.items() if use.role != "vector"} == expected
    assert found.keys() == leaves.keys()
