"""MuonBP: a dense reference, per-step traffic and limiting cases."""

from __future__ import annotations

from math import ceil

import pytest
import torch

from simdist._src.extras.catalog.optimizers.muon_bp import MuonBP
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.spectral import update_scale
from tests.training.optimizers import references_muon
from tests.training.optimizers.harness import (
    Cohort,
    Coroutines,
    Driver,
    Parameter,
    agrees,
    everywhere,
    first_value,
    random_gradient,
    train,
)
from tests.training.optimizers.references_muon import PARAMETERS, iterated


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize(
    "rule",
    [
        MuonBP(lr=0.1, block_lr=0.03, weight_decay=0.2, mu=0.8, period=2),
        MuonBP(lr=0.1, weight_decay=0.2, mu=0.8, period=3, kernel="svd", scale="spectral", form="gather"),
    ],
    ids=["iterated", "svd"],
)
def test_agrees_with_the_dense_judge(driver: Driver, mesh: MeshShape, rule: MuonBP) -> None:
    agrees(
        lambda p, grads: references_muon.muon_bp(
            first_value(p),
            grads,
            iterated if rule.kernel == "newton_schulz" else references_muon.polar,
            lr=0.1,
            block_lr=rule.block_lr or 0.1,
            weight_decay=0.2,
            mu=0.8,
            period=rule.period,
            rows=ceil(p.shape[0] / mesh.shards),
            scale=lambda m, n: update_scale(rule.scale, m, n, 1),
        ),
        *(driver, mesh, rule, PARAMETERS),
    )


@pytest.mark.slow
@pytest.mark.parametrize("form", ["owner", "gather"])
@pytest.mark.parametrize("mesh", [MeshShape(1, 4), MeshShape(2, 4), MeshShape(4, 1)], ids=str)
def test_sends_what_muon_sends_in_every_period_th_step_and_nothing_between(mesh: MeshShape, form: str) -> None:
    def sent(rule: Muon | MuonBP, steps: int) -> float:
        return train(Cohort(), mesh, rule, PARAMETERS, random_gradient(PARAMETERS), steps=steps).sent(factors=2)

    one = sent(Muon(lr=0.1, form=form), 1)
    assert (one > 0) == (form == "owner" or mesh.shards > 1)
    got = [sent(MuonBP(lr=0.1, form=form, period=3), steps) for steps in range(1, 8)]
    assert got == [one, one, one, 2 * one, 2 * one, 2 * one, 3 * one]


def test_block_steps_do_less_work() -> None:
    """A 12 x 12 matrix on four shards: three rows each, so 4 s^2 l + 2 s^3 with s = 3 in place of s = 12."""
    parameters = [Parameter(f"p{i}", (12, 12)) for i in range(4)]
    mesh, gradient = MeshShape(1, 4), random_gradient(parameters)
    one, two = (
        train(Coroutines(), mesh, MuonBP(lr=0.1), parameters, gradient, steps, timed=True).flops for steps in (1, 2)
    )
    assert one == 5 * 6 * 12**3
    assert two - one == 4 * 5 * (4 * 9 * 12 + 2 * 27)


def test_the_schedule_scales_both_learning_rates() -> None:
    """A run at half the rate of ``lr`` is one with both rates halved."""
    gradient = random_gradient(PARAMETERS)
    half = MuonBP(lr=0.05, block_lr=0.02, period=2)
    scheduled, constant = (
        train(Coroutines(), MeshShape(1, 2), rule, PARAMETERS, gradient, lr=0.05).results[0].parameters
        for rule in (MuonBP(lr=0.1, block_lr=0.04, period=2), half)
    )
    for name, value in scheduled.items():
        torch.testing.assert_close(value, constant[name], rtol=0, atol=1e-12)
