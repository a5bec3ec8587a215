"""SWAN and FRUGAL against their definitions. ``test_references.py`` compares them with public code."""

from __future__ import annotations

import pytest
import torch

from simdist._src.extras.catalog.optimizers.frugal import Frugal, draw_permutation
from simdist._src.extras.catalog.optimizers.swan import SWAN
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.adamw import AdamW
from tests.training.optimizers.harness import Cohort, Coroutines, Parameter, agrees, first_value
from tests.training.parallelism.test_resharding import EXPERTS, train

HSDP = MeshShape(2, 2)


@pytest.mark.parametrize("center", [True, False])
def test_swan_converges_to_the_whitened_gradient(center):
    def dense(parameter, grads):
        x = first_value(parameter)
        for g in grads:
            g = g - center * g.mean(1, keepdim=True)
            g = g / g.square().mean(1, keepdim=True).sqrt()
            values, vectors = torch.linalg.eigh(g @ g.T)
            whitened = vectors * values.rsqrt() @ vectors.T @ g
            x = 0.95 * x - 0.1 * whitened * g.norm() / whitened.norm()
        return x

    rule = SWAN(lr=0.1, weight_decay=0.5, center=center, ns_steps=25, eps=1e-30, form="gather")
    agrees(dense, Cohort(), HSDP, rule, [Parameter("w", (5, 9))], steps=2)


def test_frugal_restarts_adamw_on_new_columns():
    def dense(parameter, grads):
        x = first_value(parameter)
        for step, g in enumerate(grads):
            if step % 2 == 0:
                columns = draw_permutation(9, 0, parameter.name, step)[:3]
                selected = x[:, columns]
                adamw = torch.optim.AdamW([selected], lr=0.1, weight_decay=0.5)
            selected.grad = g[:, columns]
            adamw.step()
            x = 0.95 * x - 0.1 * 0.3 * g
            x[:, columns] = selected
        return x

    rule = Frugal(lr=0.1, weight_decay=0.5, density=0.4, period=2, stateless="gradient", stateless_lr_scale=0.3)
    outcome = agrees(dense, Coroutines(), HSDP, rule, [Parameter(name, (5, 9)) for name in "ab"])
    (state,) = outcome.results[0].states
    assert state.mean.shape == state.square.shape == (2, 3, 3)
    assert not torch.equal(*state.columns)


def test_frugal_trains_other_parameters_with_its_own_adamw_settings():
    assert Frugal(lr=0.1, eps=0.01).rule_for("head") == AdamW(lr=0.1, betas=(0.9, 0.999), eps=0.01)
    assert Frugal(lr=0.1, auxiliary={"lr": 0.2}).rule_for("head") == AdamW(lr=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [SWAN(lr=0.01), Frugal(lr=0.01, density=0.5, period=3)], ids=lambda rule: rule.name)
def test_stacked_experts_do_not_depend_on_the_mesh(rule):
    settings = {"workload": EXPERTS, "accumulate": True, "optimizer": rule}
    moved = train([(2, 2, "stacked"), (1, 4, "inline")], 2, **settings)
    torch.testing.assert_close(moved.params, train([(1, 1, "inline")], 4, **settings).params, rtol=0, atol=1e-9)
