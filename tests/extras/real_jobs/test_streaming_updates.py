"""Streaming DiLoCo in one process equals a plain loop, also if it is saved while a fragment is in flight."""

import copy

import pytest
import torch
from torch import nn

from simdist import Scenario
from simdist.optim import build_optimizer

RATE, OUTER_RATE, ALPHA, STEPS = 0.1, 0.5, 0.25, 9


def build(model, delay):
    outer = {"name": "sgd", "lr": OUTER_RATE}
    timing = {"every": 4, "fragments": 2, "delay": delay, "alpha": ALPHA}
    scenario = Scenario(
        steps=STEPS,
        workload={"name": "teacher"},
        optimizer={"name": "sgd", "lr": RATE},
        schedule={"name": "streaming_diloco", "outer": outer, **timing},
        overlap={"policy": "none"},
    )
    return build_optimizer(scenario, model)[0], scenario.schedule


def compute_gradients(model, step):
    model.zero_grad()
    model(torch.randn(8, 3, generator=torch.Generator().manual_seed(step))).square().mean().backward()


def train_plainly(model, schedule):
    weights = [layer.weight.data for layer in model]
    anchors = [weight.clone() for weight in weights]
    merges = {}
    for step in range(1, STEPS + 1):
        compute_gradients(model, step)
        for layer in model:
            layer.weight.data -= RATE * layer.weight.grad
        for fragment in schedule.list_merged(step + schedule.delay):
            anchors[fragment] -= OUTER_RATE * (anchors[fragment] - weights[fragment])
            merges[step + schedule.delay] = fragment
        if (fragment := merges.get(step)) is not None:
            weights[fragment].lerp_(anchors[fragment], 1 - ALPHA)
    assert {*merges.values()} == {0, 1}


@pytest.mark.parametrize("delay", [0, 1, 2])
@pytest.mark.parametrize("is_resumed", [False, True])
def test_fragments_are_sent_and_merged_as_in_a_plain_loop(delay, is_resumed):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4, bias=False), nn.Linear(4, 2, bias=False))
    expected = copy.deepcopy(model)
    optimizer, schedule = build(model, delay)
    train_plainly(expected, schedule)
    for step in range(1, STEPS + 1):
        compute_gradients(model, step)
        optimizer.step()
        if is_resumed:
            state = copy.deepcopy(optimizer.state_dict())
            model = copy.deepcopy(model)
            optimizer, _ = build(model, delay)
            optimizer.load_state_dict(state)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
