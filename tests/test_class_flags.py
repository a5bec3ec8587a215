"""A user's class takes the paths of a built-in one if it declares the same flags."""

import pytest
import torch

from simdist import Scenario
from simdist._src.base.settings import is_built_in
from simdist._src.runs.sweep.branching import find_branching_obstacle
from simdist._src.worker.program.purity_checks import isolate_inputs
from simdist.optimizers import SGD
from simdist.schedules import EveryStep


class InheritingSGD(SGD):
    pass


class DeclaringSGD(SGD):
    leaves_inputs_unchanged = True


class InheritingSchedule(EveryStep):
    pass


class DeclaringSchedule(EveryStep):
    ignores_total_steps = True


@pytest.mark.parametrize(("rule", "is_copied"), [(SGD, False), (InheritingSGD, True), (DeclaringSGD, False)])
def test_inputs_are_copied_unless_the_class_declares_otherwise(rule, is_copied):
    x = torch.ones(2)
    assert (isolate_inputs(rule(lr=0.1), x)[0] is not x) == is_copied
    assert is_built_in(rule) == is_built_in(rule(lr=0.1)) == (rule is SGD)


@pytest.mark.parametrize(
    ("kind", "shares"), [(EveryStep, True), (InheritingSchedule, False), (DeclaringSchedule, True)]
)
def test_studies_share_steps_if_the_schedule_declares_it(kind, shares):
    scenario = Scenario(steps=2, workload={"name": "teacher"}, optimizer=SGD(lr=0.1), schedule=kind())
    assert (find_branching_obstacle(scenario) == "") == shares
