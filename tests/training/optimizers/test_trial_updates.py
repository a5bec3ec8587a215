"""A trial's workers get the results of real collectives, and reach the rare steps of an optimizer."""

import math

import pytest
import torch

from simdist._src.training.optimizers.trial_updates import Trial, are_same_updates, run_first_possible
from simdist.optimizers import SGD, Muon, Stack
from simdist.program import MeshShape
from tests.training.parallelism.own_optimizers import Averaging, CouplesOnce

STACK = Stack.of(("a", "b", "c"), (5, 4), 5, 3, MeshShape(2, 1), 0.0)


def run_trial(rule, shards):
    return Trial(rule, STACK, steps=2).rebuild(STACK.names, STACK.shape, MeshShape(2, shards)).run()


@pytest.mark.parametrize("form", ["owner", "gather"])
def test_uneven_shards_give_the_updates_of_whole_matrices(form):
    sharded = run_trial(Muon(lr=0.1, form=form), 2).updates
    assert sharded.shape == (3, 6, 5, 4)
    torch.testing.assert_close(sharded, run_trial(Muon(lr=0.1, form="gather"), 1).updates)


def test_an_optimizers_own_mean_equals_the_mean_gradient():
    own = run_trial(Averaging(lr=0.1), 2)
    torch.testing.assert_close(own.updates, run_trial(SGD(lr=0.1), 1).updates)
    assert own.requests == [("replicas", 3 * 3 * 4 * 8)] * 6


def test_the_last_steps_surround_a_multiple_of_common_periods(monkeypatch):
    steps = set()
    monkeypatch.setattr(Averaging, "compress", lambda self, stack, grad, step: steps.add(step) or grad)
    run_trial(Averaging(lr=0.1), 1)
    late = math.lcm(7, 9, 128, 1000)
    assert sorted(steps) == [0, 1, late - 2, late - 1, late, late + 1]


def test_larger_trials_follow_those_that_fail(monkeypatch):
    monkeypatch.setattr("simdist._src.training.optimizers.trial_updates.call_isolated", lambda function: function())
    tried = []

    def fail(trial):
        tried.append((trial.rule.warmup, trial.stack.shape, trial.stack.mesh, trial.dtype))
        raise ValueError

    stack = Stack.of(("a",), (4096, 100), 1024, 1, MeshShape(8, 4), 0.0)
    assert run_first_possible(CouplesOnce(lr=0.1), stack, fail) is None
    sizes = [(3, (48, 24)), (500, (256, 100))]
    assert tried == [(*size, MeshShape(2, 2), dtype) for size in sizes for dtype in (torch.float64, torch.float32)]


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [(0, 0.9e-6, True), (0, 1.1e-6, False), (math.nan, math.nan, True), (math.inf, 0, False), (0, math.nan, False)],
)
def test_rounding_is_relative_to_the_largest_element_of_one_step(first, second, is_same):
    updates = (torch.tensor([[[[x], [-0.01]], [[100.0], [100.0]]]]) for x in (first, second))
    assert are_same_updates(*updates) == is_same
