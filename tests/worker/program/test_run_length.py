"""Optimizers that follow the progress of their run, in runs and in plans."""

import runpy
from pathlib import Path

import pytest

from simdist._src.base.settings import Settings
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.dry_runs import build_meta_task
from simdist._src.extras.planner.model_scenarios import use_default_steps
from simdist._src.extras.planner.whole_run import plan_whole_run
from simdist._src.runs.resume_validation import _describe_steps_change
from simdist._src.runs.sweep.branching import count_shared_steps
from simdist._src.worker.program.run_length import set_run_length
from simdist._src.worker.program.step_pattern import StepPattern
from simdist.errors import InputError
from simdist.optimizers import SGD, FollowsProgress
from tests.engines.test_dry_run import CPU, scenario, steps_of

EXAMPLE = Path(__file__).parents[3] / "scenarios" / "custom_shrinking_rank.py"


class Thinning(FollowsProgress, SGD):
    """SGD that also sends 100 numbers at first, and linearly fewer later."""

    name: str = "thinning"

    def init(self, stack, x, worker):
        return (stack.counter(x),)

    async def update(self, stack, x, grad, state, lr, worker):
        numbers = round(100 * (1 - self.progress(state[0])))
        await worker.mesh.replicas.mean(x.new_zeros(numbers), part="extra")
        return x - lr * grad, (state[0] + 1,)


class WarmingUp(Thinning):
    @property
    def step_pattern(self):
        return StepPattern(startup=30)


def list_payloads(steps, part):
    return [next(op.payload_bytes for wave in step for op in wave if op.tensor.endswith(part)) for step in steps]


def test_the_example_sends_ever_fewer_columns_in_runs_and_plans():
    rule = runpy.run_path(str(EXAMPLE))["ShrinkingOrthDion"](lr=0.01, rank=4, final_rank=1)
    found = scenario((2, 1), optimizer=rule, steps=3)
    run, _ = steps_of(found, CPU, 3)
    assert list_payloads(run, ":W") == [2 * 3 * 10 * rank * 2 for rank in (4, 3, 2)]
    assert list(plan(found).ops) == run


def test_a_plan_without_steps_covers_all_progress():
    estimate = plan(use_default_steps(scenario((2, 1), optimizer=Thinning(lr=0.1))))
    assert list_payloads(estimate.ops, ":extra") == [4 * numbers for numbers in range(100, 0, -2)]
    assert any("mean of a whole run of 50 steps" in note for note in estimate.notes)
    with pytest.raises(InputError, match=r"start-up of 30 steps; expected the run's length"):
        plan(use_default_steps(scenario((2, 1), optimizer=WarmingUp(lr=0.1))))


def test_a_whole_run_is_not_shortened():
    found = scenario((2, 1), optimizer=Thinning(lr=0.1), steps=110)
    assert plan_whole_run(found, build_meta_task(found))[0].steps == 110


def test_runs_of_other_lengths_share_no_steps():
    found = scenario((2, 1), optimizer=Thinning(lr=0.1), steps=10)
    assert count_shared_steps(found) == 0 < count_shared_steps(scenario((2, 1), steps=10))
    assert "follows the run's progress" in _describe_steps_change(5, found, 2)[0]


def test_an_inner_method_gets_the_length_and_none_works_without():
    class Wrapper(Settings):
        inner: Thinning

    rule = Thinning(lr=0.1)
    assert [set_run_length(Wrapper(inner=rule), 8).inner.progress(step) for step in (0, 2, 9)] == [0, 0.25, 1]
    with pytest.raises(InputError, match=r"Thinning, .* with_run_length"):
        rule.progress(0)
