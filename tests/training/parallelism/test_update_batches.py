"""A user's optimizer overlaps with the backward pass if, and only if, that leaves its updates unchanged."""

import pytest
import torch
from torch import nn

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.extras.real_jobs.param_stack import ParamInfo
from simdist._src.runs.scenario import Scenario
from simdist._src.training.optimizers.param_groups import stacks
from simdist._src.training.parallelism.update_batches import (
    are_divisible,
    are_independent,
    find_smallest_batch,
    try_small_version,
)
from simdist.errors import InputError
from simdist.optim import RuleOptimizer
from simdist.optimizers import OneBitAdam, OrthDion, Stack
from simdist.program import MeshShape
from tests.training.optimizers.catalogue import CASES
from tests.training.parallelism import own_optimizers as own

COUNT = 8
SHAPE = (4096, 1024)


def make_stack(rule):
    [a] = stacks(rule, [ParamInfo(f"w{index}", SHAPE, "matrix") for index in range(COUNT)], MeshShape(2, 1))
    return a


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize(
    ("rule", "simulated", "real"),
    [
        (own.Averaging(lr=0.1), 1, 1),
        (own.SharedScale(lr=0.1), COUNT, COUNT),
        (own.SmallestScale(lr=0.1), COUNT, COUNT),
        (own.FirstScale(lr=0.1), COUNT, COUNT),
        (own.LastScale(lr=0.1), COUNT, COUNT),
        (own.ClipsLargeStacks(lr=0.1), COUNT, COUNT),
        (own.CouplesOnce(lr=0.1), COUNT, COUNT),
        (own.CouplesRarely(lr=0.1), COUNT, COUNT),
        (own.DrawsForTheStack(lr=0.1), 1, COUNT),  # a real job could draw alike, but must keep these draws
        (own.NeedsItsNames(lr=0.1), COUNT, COUNT),
        (own.DeclaresItsNames(lr=0.1), 1, 1),
        (own.DeclaresWholeStack(lr=0.1), COUNT, COUNT),
        (own.CoupledAdamW(lr=0.1), COUNT, COUNT),
        (own.CoupledMuon(lr=0.1), COUNT, COUNT),
        pytest.param(own.CoupledOrthDion(lr=0.1, rank=256), COUNT, COUNT, marks=pytest.mark.slow),
        pytest.param(own.Wrapping(lr=0.1, rank=256), 2, 2, marks=pytest.mark.slow),
        pytest.param(own.Wrapping(lr=0.1, rank=256, factor_codec="int8"), 2, COUNT, marks=pytest.mark.slow),
    ],
    ids=lambda value: str(value) if isinstance(value, int) else type(value).__name__,
)
def test_smallest_batch_follows_from_behavior_or_a_declaration(rule, simulated, real):
    a = make_stack(rule)
    assert [find_smallest_batch(a, test).parameters for test in (are_independent, are_divisible)] == [simulated, real]


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_built_in_optimizers_pass_the_trials_that_they_are_spared(case):
    stack = Stack.of(("a", "b"), SHAPE, SHAPE[0] // 2, 2, MeshShape(2, 2), 0.0)
    assert try_small_version(case.rule, stack, 1, are_divisible)


@pytest.mark.parametrize("test", [are_independent, are_divisible])
def test_parameters_may_depend_on_the_others_of_their_batch(test):
    stack = Stack.of(tuple("abcd"), (4, 3), 4, 4, MeshShape(2, 1), 0.0)
    assert [try_small_version(own.ScalesPairs(lr=0.1), stack, size, test) for size in (1, 2)] == [False, True]


def test_trials_leave_global_state_unchanged():
    rule = own.KeepsGlobalState(lr=0.1)
    before = [generator.get_state() for generator in (rule.generator, torch.default_generator)]
    assert find_smallest_batch(make_stack(rule)).parameters == 1
    assert rule.seen == []
    assert all(map(torch.equal, before, (rule.generator.get_state(), torch.default_generator.get_state()), strict=True))


def estimate(rule, policy="dataflow"):
    scenario = Scenario(
        steps=1,
        workload={"name": "teacher", "matrices": 4},
        mesh={"replicas": 2},
        optimizer=rule,
        network={"bandwidth": "10Mbit/s", "latency": "1us"},
        compute={"device": "custom", "peak_flops": 1e6, "mfu": 1.0},
        overlap={"policy": policy},
    )
    return plan(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "is_held"),
    [
        (own.Averaging(lr=0.1), False),
        (OneBitAdam(lr=0.1, warmup_steps=1), False),
        (own.SharedScale(lr=0.1), True),
        (own.DeclaresWholeStack(lr=0.1), True),
    ],
    ids=lambda value: str(value) if isinstance(value, bool) else type(value).__name__,
)
def test_note_is_given_exactly_if_messages_are_held_back(rule, is_held):
    planned = estimate(rule)
    assert any(note.startswith("overlap:") for note in planned.notes) == is_held
    assert (planned.step_seconds > estimate(rule, "fsdp").step_seconds - 1e-4) == is_held


@pytest.mark.slow
def test_only_a_subclass_with_the_same_steps_has_a_tensor_parallel_plan():
    def plan_step(cls):
        settings = {"workload.depth": 2, "mesh": {"replicas": 2, "shards": 2, "tensor": 2}}
        return simdist.plan("llama3.2-1b", {**settings, "optimizer": cls(lr=0.1, rank=64)}).step_seconds

    assert plan_step(own.Wrapping) == plan_step(OrthDion)
    for cls in (own.SendsMore, own.CoupledOrthDion):
        with pytest.raises(InputError, match="tensor"):
            plan_step(cls)


@pytest.mark.parametrize(("rule", "count"), [(own.Averaging(lr=0.1), 2), (own.CoupledAdamW(lr=0.1), 1)])
def test_buckets_of_a_real_job_divide_only_stacks_whose_updates_stay_the_same(rule, count):
    def train(buckets):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(4)))
        optimizer = RuleOptimizer([{"params": model.named_parameters(), "role": "matrix"}], rule, buckets=buckets)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randn(2, 6)).square().sum().backward()
            optimizer.step()
        return list(model.parameters()), len(optimizer._cache.stacks)

    params, divided = train(2)
    assert divided == count
    assert all(map(torch.equal, params, train(None)[0], strict=True))
