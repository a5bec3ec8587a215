"""The auxiliary optimizer's rate follows ``lr`` unless it is set."""

import pickle

import pytest
import yaml
from torch import nn

import simdist.optim
from simdist import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.optimizers.config import OPTIMIZER
from simdist.errors import InputError
from simdist.optimizers import AdamW, Muon

REGISTRY = OPTIMIZER.load_registry()
NAMES = [name for name in REGISTRY.names() if "auxiliary" in REGISTRY.get(name).model_fields]


def build(optimizer):
    return Scenario(workload="byte_gpt", optimizer=optimizer)


def reload(scenario):
    return Scenario.from_dict(yaml.safe_load(scenario.to_yaml()))


def read_rates(scenario):
    return {scenario.optimizer.unwrap().rule_for(role).lr for role in ("embedding", "head", "vector")}


@pytest.mark.parametrize("name", NAMES)
def test_every_optimizer_passes_its_rate_on(name):
    rank = {"rank": 8} if "rank" in REGISTRY.get(name).model_fields else {}
    scenario = build({"name": name, "lr": 0.02, **rank})
    assert read_rates(scenario) == {0.02}
    assert read_rates(override(reload(scenario), {"optimizer.lr": 0.05})) == {0.05}


@pytest.mark.parametrize(
    "optimizer",
    [
        {"name": "muon", "auxiliary": {"eps": 1e-6}},
        {"name": "muon", "auxiliary": "lion"},
        {"name": "muon", "auxiliary": {"name": "sgd", "lr": None}},
        {"name": "muon", "auxiliary": Muon(lr=0.7).auxiliary},
        {"name": "frugal", "auxiliary": {"eps": 1e-6}},
        {"name": "torch.optim:SGD", "auxiliary": "adamw"},
        {"name": "sam", "base": "muon"},
    ],
)
def test_an_auxiliary_optimizer_without_a_rate_follows_overrides(optimizer):
    scenario = build({**optimizer, "lr": 0.02})
    assert read_rates(scenario) == {0.02}
    for copy in (scenario, reload(scenario), pickle.loads(pickle.dumps(scenario))):
        assert read_rates(override(copy, {"optimizer.lr": 0.05})) == {0.05}


@pytest.mark.parametrize("auxiliary", [{"lr": 0.02}, AdamW(lr=0.02)])
def test_a_given_rate_stays_even_if_it_equals_lr(auxiliary):
    scenario = reload(build(Muon(lr=0.02, auxiliary=auxiliary)))
    assert read_rates(override(scenario, {"optimizer.lr": 0.05})) == {0.02}
    assert read_rates(override(scenario, {"optimizer.lr": 0.05, "optimizer.auxiliary.lr": None})) == {0.05}


def test_an_invalid_rate_is_reported_once():
    with pytest.raises(InputError, match="lr") as raised:
        Muon(lr=-1)
    assert "auxiliary" not in str(raised.value)


@pytest.mark.parametrize(("settings", "expected"), [({}, 0.02), ({"auxiliary": {"lr": 0.003}}, 0.003)])
def test_torch_parameter_groups_get_the_same_rates(settings, expected):
    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
    given = [{"params": model[1].weight}, {"params": model[0].weight, "role": "embedding", "betas": (0.5, 0.9)}]
    assert simdist.optim.OrthDion(given, lr=0.02, rank=2, **settings).param_groups[1]["lr"] == expected
    groups = simdist.optim.OrthDion(model, lr=0.02, rank=2, **settings).param_groups
    assert [group["lr"] for group in groups] == [0.02, expected, expected, expected]
