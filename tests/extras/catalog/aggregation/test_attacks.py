"""Gradients submitted by attackers, observed through the plain mean."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.extras.catalog.aggregation.attacks import (
    ALittleIsEnough,
    Attack,
    InnerProductAttack,
    NoiseAttack,
    SignFlip,
    attacks,
)
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.training.aggregation.harness import SHAPES, feed, random_gradient
from tests.training.aggregation.test_robust import agreed

ATTACKS: dict[str, Attack] = {
    "sign_flip": SignFlip(workers=2, scale=3.0),
    "inner_product": InnerProductAttack(workers=2, scale=0.5),
    "a_little": ALittleIsEnough(workers=2, z=1.5),
    "noise": NoiseAttack(workers=2, scale=2.0),
}
#: DDP, and HSDP whose second shard has padding rows
MESHES = [MeshShape(6, 1), MeshShape(3, 2)]


def handed_in(step: int) -> Tensor:
    """Return all workers' honest gradients, ``[6, numbers]``."""
    return torch.stack([torch.cat([random_gradient()(name, step, w).flatten() for name in SHAPES]) for w in range(6)])


def instead(name: str, x: Tensor) -> Tensor:
    """Return the gradients that two attackers submit, with shape ``[2, elements]``."""
    right = x[2:]
    return {
        "sign_flip": -3 * x[:2],
        "inner_product": (-0.5 * right.mean(0)).expand(2, -1),
        "a_little": (right.mean(0) - 1.5 * right.std(0, correction=0)).expand(2, -1),
    }[name]


def test_every_attack_is_listed() -> None:
    assert sorted(ATTACKS) == sorted(attacks.names())


@pytest.mark.cover("pairs")
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", MESHES, ids=str)
@pytest.mark.parametrize("name", [name for name in ATTACKS if name != "noise"])
def test_the_mean_has_what_attackers_hand_in(name: str, mesh: MeshShape, engine: str) -> None:
    fed = feed(None, mesh, random_gradient(), engine, steps=2, attack=ATTACKS[name])
    x = handed_in(2)
    expected = torch.cat([instead(name, x), x[2:]]).mean(0)
    torch.testing.assert_close(agreed(fed, 2, mesh), expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("mesh", MESHES, ids=str)
def test_noise_is_as_large_as_said_new_in_each_step_and_not_in_padding(mesh: MeshShape) -> None:
    fed, stacked = (
        feed(None, mesh, random_gradient(), e, steps=2, attack=ATTACKS["noise"]) for e in ("inline", "stacked")
    )
    noises = [6 * agreed(fed, step, mesh) - handed_in(step)[2:].sum(0) for step in (1, 2)]
    for noise in noises:
        # two attackers, twice as large as gradients of size one
        assert noise.square().mean().sqrt() == pytest.approx(8**0.5, rel=0.25)
    assert abs(torch.corrcoef(torch.stack(noises))[0, 1]) < 0.3
    torch.testing.assert_close(agreed(stacked, 2, mesh), agreed(fed, 2, mesh), rtol=0, atol=1e-12)
    if mesh.shards == 2:
        assert fed.means[-1][1]["gain"][-1] == 0


@pytest.mark.parametrize("honest", [0, 1])
def test_the_honest_mean_of_a_group_with_at_most_one_honest_worker(honest):
    mesh = MeshShape(6, 1)
    attack = InnerProductAttack(workers=6 - honest, scale=1.0)
    fed = feed(None, mesh, random_gradient(), "inline", steps=1, attack=attack)
    torch.testing.assert_close(agreed(fed, 1, mesh), honest * (1 - 5) / 6 * handed_in(1)[-1])


@pytest.mark.external
def test_a_little_hides_as_published() -> None:
    """Check known values of z."""
    assert ALittleIsEnough._default_z(20, 4) == pytest.approx(0.157, abs=1e-3)
    assert ALittleIsEnough._default_z(50, 24) == pytest.approx(1.43, abs=1e-2)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"attack": {"name": "sign_flip", "workers": 4}}, "attack.workers: .*4 of 4.*fewer"),
        ({"attack": "a_little"}, "attack.z: .*null.*1 of 4"),
        ({"attack": "sign_flop"}, "mean 'sign_flip'"),
        (
            {"compression": {"replicas": {"name": "trimmed_mean", "faulty": 2}}},
            "compression.replicas.faulty: got 2 .*4 .*trimmed_mean.* 1;",
        ),
        ({"compression": {"shards": "krum"}}, "compression.shards: .*'krum'.*compression.replicas"),
    ],
    ids=str,
)
def test_what_makes_no_sense_is_refused(changes: dict[str, Any], message: str) -> None:
    scenario = {"workload": "teacher", "mesh": {"replicas": 4}, "optimizer": {"name": "sgd", "lr": 0.1}}
    with pytest.raises(InputError, match=message):
        Scenario.from_dict({**scenario, **changes})
