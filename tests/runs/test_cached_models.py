"""A model function with a cached backbone gives an actor the driver's weights, or a warning."""

import pickle
from dataclasses import replace
from functools import cache

import pytest
import torch
from torch import nn

from simdist._src.engines.ray.notices import take_notices
from simdist._src.runs.builders import build_task
from simdist._src.runs.input_consistency import DriverInputs
from tests.training.parallelism.test_streaming import describe_module, make_scenario


@cache
def load_backbone():
    return nn.Embedding(11, 4)


def make_model():
    return nn.Sequential(load_backbone(), nn.Linear(4, 11))


def make_isolated_model():
    with torch.random.fork_rng([]):
        backbone = load_backbone()
    return nn.Sequential(backbone, nn.Linear(4, 11))


@pytest.mark.parametrize(("driver", "actor"), [("new", "new"), ("used", "new"), ("new", "used")])
def test_an_actor_starts_from_the_drivers_head_or_says_so(driver, actor, monkeypatch):
    monkeypatch.setattr("simdist._src.runs.input_consistency.format_node_name", lambda: "the node")
    scenario = make_scenario(False, workload=describe_module("Plain", model=make_model))
    load_backbone.cache_clear()
    if driver == "used":
        build_task(scenario)
    expected = build_task(scenario)
    inputs = pickle.loads(pickle.dumps(DriverInputs.from_task(scenario, expected)))
    if actor == "new":
        load_backbone.cache_clear()
    inputs.install_tensors(scenario)
    task = build_task(scenario, hosts_workers=True)
    replace(inputs, imported={}).check(scenario, task, lambda: task)  # only a Ray worker can locate imported files
    assert torch.equal(task.initial()["1.weight"], expected.initial()["1.weight"]) == (actor == "new")
    assert ["'1.weight'" in text for text in take_notices()] == ([] if actor == "new" else [True])


@pytest.mark.slow
@pytest.mark.parametrize(("model", "warnings"), [(make_model, 1), (make_isolated_model, 0)])
def test_a_second_call_that_gives_another_head_warns(model, warnings, capsys):
    scenario = make_scenario(False, workload=describe_module("Plain", model=model))
    load_backbone.cache_clear()
    first, second = (build_task(scenario).initial()["1.weight"] for _ in range(2))
    assert capsys.readouterr().err.count("workload.model") == warnings
    assert torch.equal(first, second) != bool(warnings)
