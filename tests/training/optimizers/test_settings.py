"""Optimizer settings that select or depend on other settings."""

import pytest
import torch

import simdist
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.optimizers.config import OPTIMIZER
from simdist.errors import InputError
from simdist.optim import build_optimizer
from simdist.optimizers import SGD, AdamW, Lion, Muon


class Own(AdamW):
    name: str = "own"


def build_scenario(**settings):
    return simdist.Scenario(workload={"name": "teacher"}, **{"optimizer": {"name": "muon", "lr": 0.1}, **settings})


@pytest.mark.parametrize("name", ["muon", "grouped_adamw"])
@pytest.mark.parametrize("auxiliary", [Lion(lr=0.3), SGD(lr=0.3), Own(lr=0.3)], ids=lambda rule: rule.name)
def test_the_named_auxiliary_optimizer_is_selected_and_saved(name, auxiliary):
    scenario = build_scenario(optimizer={"name": name, "lr": 0.1})
    changes = {"optimizer.auxiliary.name": OPTIMIZER.name(auxiliary), "optimizer.auxiliary.lr": 0.3}
    saved = simdist.Scenario(**override(scenario, changes).to_dict())
    assert saved.optimizer.rule_for("embedding") == auxiliary


def test_an_auxiliary_lion_steps_along_the_sign():
    model = torch.nn.Linear(4, 4)
    scenario = build_scenario(optimizer={"name": "muon", "lr": 0.1, "auxiliary": {"name": "lion", "lr": 0.25}})
    optimizer, _ = build_optimizer(scenario, model, roles={"weight": "matrix"})
    start = model.bias.detach().clone()
    for gradient in (1.0, -0.1):  # the second direction is 0.9 * 0.01 - 0.1 * 0.1 < 0
        model.weight.grad, model.bias.grad = torch.eye(4), torch.full((4,), gradient)
        optimizer.step()
    torch.testing.assert_close(model.bias.detach(), start)


@pytest.mark.parametrize(
    "build",
    [
        lambda: Muon(lr=0.1, auxiliary={"name": "muon", "lr": 0.1}),
        lambda: Muon(lr=0.1, auxiliary=Muon(lr=0.1)),
        lambda: AdamW(name="muon", lr=0.1),
        lambda: build_scenario(optimizer={"name": "frugal", "lr": 0.1, "auxiliary": {"name": "muon", "lr": 0.1}}),
        lambda: build_scenario(schedule={"name": "sparta", "diloco": {"name": "muloco", "every": 2}}),
    ],
)
def test_a_name_that_cannot_run_is_rejected(build):
    with pytest.raises(InputError, match=r"got 'mu(on|loco)'.*expected '?(adamw|diloco)"):
        build()
