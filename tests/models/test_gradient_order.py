"""When gradients become ready within a unit, checked against hooks on real backward passes and against FLOP counts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from math import prod

import pytest
import torch
from torch import Tensor, nn

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.models.workload import Unit
from simdist.workloads import Workload
from tests.models.test_invariants import WORKLOADS
from tests.models.test_module_units import NAMES, WIDTH, Net, in_order, measured

CPU = torch.device("cpu")
BUILT_IN = [name for name in WORKLOADS if name.startswith(("byte_gpt", "decoder"))]


def named(unit: Unit) -> list[tuple[str, float, int]]:
    """The gradients of a unit in order: whose, after which share of a pass, and passes left."""
    return [
        (" ".join(unit.params[place].name for place in places), round(one.done, 6), one.passes_left)
        for places, one in unit.gradients
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*BUILT_IN, "module"])
def test_every_trained_parameter_has_one_gradient(name: str) -> None:
    """All of whose numbers are counted, in an order that time allows."""
    for unit in WORKLOADS[name].build(0, torch.float64, CPU).units:
        assert sorted(place for places, _ in unit.gradients for place in places) == list(range(len(unit.params)))
        for places, one in unit.gradients:
            assert one.numbers == sum(prod(unit.params[place].shape) for place in places)
        when = [(-one.passes_left, one.done) for _, one in unit.gradients]
        assert all(before <= after for before, after in pairwise(when))
        assert when[-1] == (0, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("name", BUILT_IN)
def test_blocks_hand_out_their_gradients_as_autograd_does(name: str) -> None:
    """Counted on one block, and seen in a pass through the whole model; the embedding comes last, tied or not."""
    workload: Workload = WORKLOADS[name]
    task = workload.build(0, torch.float64, CPU)
    seen: list[str] = []

    def watch(name: str) -> Callable[[Tensor], None]:
        return lambda _: seen.append(name)

    params = {name: x.requires_grad_() for name, x in task.initial().items()}
    for name, x in params.items():
        x.register_hook(watch(name))
    task.loss(params, task.batch(0, 1)).backward()
    for unit in task.units:
        own = [spec.name for spec in unit.params]
        expected = [name for name in seen if name in own]
        found = [one for one, *_ in named(unit)]
        if unit.root:  # of two tables of embeddings, either may come first
            tables = [spec.name for spec in unit.params if spec.role == "embedding"]
            assert set(found[-len(tables) :]) == set(expected[-len(tables) :]) == set(tables)
            found, expected = found[: -len(tables)], expected[: -len(tables)]
        assert found == expected


def test_a_root_has_the_heads_gradient_before_all_others_and_the_inlets_last() -> None:
    root, *blocks = measured(Net(in_order), NAMES).units
    assert named(root) == [("head.weight", 1.0, 1), ("first.weight", 1.0, 0)]
    assert [named(block) for block in blocks] == [[(f"{name}.weight", 1.0, 0)] for name in NAMES]


class Pair(nn.Module):
    """Two layers, of which the second has twice the work; ``calls`` times in a row."""

    def __init__(self, calls: int = 1) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH, bias=False), nn.Linear(2 * WIDTH, WIDTH, bias=False))
        self.calls = calls

    def forward(self, x: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        for _ in range(self.calls):
            x = self.inner(x)
        return x


@pytest.mark.slow
@pytest.mark.parametrize("calls", [1, 2, 3])
def test_shares_are_of_the_last_pass_of_a_unit(calls: int) -> None:
    """However often it is called: gradients of all its calls are added up."""
    (unit,) = measured(Pair(calls), ["inner"]).units
    assert named(unit) == [("inner.1.weight", 0.5, 0), ("inner.0.weight", 1.0, 0)]


def test_what_nothing_uses_is_complete_from_the_start() -> None:
    module = Pair()
    module.inner[0].idle = nn.Parameter(torch.ones(3))
    (unit,) = measured(module, ["inner"]).units
    assert named(unit)[0] == ("inner.0.idle", 0.0, 0)


@pytest.mark.slow
def test_a_parameter_that_is_held_in_parts_has_one_gradient() -> None:
    """As DDP sees it, whose buckets never cut it."""
    workload = WORKLOADS["module"]
    whole, *_ = (unit for unit in workload.build(0, torch.float64, CPU).units if not unit.root)
    matrix = next(spec for spec in whole.params if len(spec.shape) == 2 and spec.shape[0] % 2 == 0)
    halves = workload.model_copy(update={"split": {matrix.name: 2}}).build(0, torch.float64, CPU)
    unit = next(unit for unit in halves.units if unit.name == whole.name)
    assert [replace(one, done=0.0) for _, one in unit.gradients] == [
        replace(one, done=0.0) for _, one in whole.gradients
    ]
    assert f"{matrix.name}.0 {matrix.name}.1" in [name for name, *_ in named(unit)]
    assert sum(isinstance(one, GradientReadiness) for _, one in unit.gradients) == len(unit.params) - 1
