"""Units of a module: attribution of forward and backward work, call order and parameter ownership."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.func import functional_call
from torch.utils.checkpoint import checkpoint

from simdist._src.models.flops import FlopCounter
from simdist._src.models.module_adapter.fsdp_units import MeasuredUnits, measure_units
from simdist._src.models.module_adapter.layout import unit_of
from simdist._src.models.workload import ParamSpec
from tests.models.counting import DEVICES, on

BATCH, WIDTH = 5, 8
#: a Linear of WIDTH forward; backward twice that
ONE = 2 * BATCH * WIDTH * WIDTH


def measured(module: nn.Module, names: Sequence[str], data: Tensor | None = None, device: str = "cpu") -> MeasuredUnits:
    """Measure a module with the sum of its outputs as the loss."""
    module = on(device, module)
    data = on(device, torch.ones(BATCH, WIDTH) if data is None else data)
    own = dict(module.named_parameters())
    specs = [ParamSpec(name, tuple(p.shape), "vector", p.requires_grad) for name, p in own.items()]
    leaves = {name: p.detach().clone().requires_grad_(p.requires_grad) for name, p in own.items()}
    found = measure_units(module, [lambda: functional_call(module, leaves, (data,)).sum()], leaves, specs, names)
    # nothing is left behind
    assert all(x.grad is None for x in [*own.values(), *leaves.values()])
    return found


def flops(found: MeasuredUnits) -> dict[str, tuple[float, float]]:
    return {unit.name: (unit.forward_flops, unit.backward_flops) for unit in found.units}


def members(found: MeasuredUnits) -> dict[str, list[str]]:
    return {unit.name: [spec.name for spec in unit.params] for unit in found.units}


class Net(nn.Module):
    """An input layer, blocks and a head; ``route`` runs the blocks."""

    def __init__(self, route: Callable[[Any, Tensor], Tensor], blocks: int = 3) -> None:
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH, bias=False)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(blocks))
        self.head = nn.Linear(WIDTH, 2 * WIDTH, bias=False)
        self.route = route

    def forward(self, data: Tensor) -> Tensor:
        return self.head(self.route(self.blocks, self.first(data)))


NAMES = ["blocks.0", "blocks.1", "blocks.2"]
#: first layer and head; the first wants no gradient of the data
ROOT = (ONE + 2 * ONE, ONE + 4 * ONE)


def in_order(blocks: Sequence[nn.Module], x: Tensor) -> Tensor:
    for block in blocks:
        x = block(x)
    return x


# -- backward by unit --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("device", DEVICES)
def test_backward_flops_are_those_of_each_unit(device: str) -> None:
    """Not in proportion to forward: the root's input layer makes one gradient, the units two."""
    block = (ONE, 2 * ONE)
    expected = {"root": ROOT, "blocks.0": block, "blocks.1": block, "blocks.2": block}
    assert flops(measured(Net(in_order), NAMES, device=device)) == expected


def test_where_all_is_frozen_no_backward_pass_goes() -> None:
    """Frozen weights cost no gradient of theirs, and before the first trained layer there is nothing."""
    net = Net(in_order)
    for part in (net.first, net.blocks[0], net.blocks[2]):
        part.requires_grad_(False)
    found = measured(net, NAMES)
    assert flops(found) == {
        "root": (3 * ONE, 4 * ONE),
        "blocks.0": (ONE, 0),
        "blocks.1": (ONE, ONE),  # its own weight
        "blocks.2": (ONE, ONE),  # what it reads
    }
    assert {unit.name: unit.differentiated for unit in found.units} == {
        "root": True,
        "blocks.0": False,
        "blocks.1": True,
        "blocks.2": True,
    }


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("reentrant", [True, False])
def test_a_checkpoint_over_units_runs_each_of_them_again(reentrant: bool, device: str) -> None:
    """What is run again is the unit's that runs it; a checkpoint that is not reentrant leaves out the last product."""

    def route(blocks: Sequence[nn.Module], x: Tensor) -> Tensor:
        return checkpoint(lambda x: in_order(blocks, x.tanh()).tanh(), x, use_reentrant=reentrant)

    found = measured(Net(route), NAMES, device=device)
    again = (ONE, 3 * ONE)
    assert flops(found) == {"root": ROOT, "blocks.0": again, "blocks.1": again, "blocks.2": again}
    # the second run is no call of the forward pass
    assert found.calls == tuple(NAMES)
    assert all(unit.calls == 1 and unit.differentiated for unit in found.units)


@pytest.mark.slow
@pytest.mark.parametrize("reentrant", [True, False])
def test_a_checkpoint_within_a_unit_is_the_units(reentrant: bool) -> None:
    class Inner(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            def twice(x):
                return F.linear(F.linear(x, self.weight).tanh(), self.weight).tanh()

            return checkpoint(twice, x, use_reentrant=reentrant)

    net = Net(in_order)
    net.blocks[1] = Inner(WIDTH, WIDTH, bias=False)
    # two products, both of them again, and two gradients of each
    assert flops(measured(net, NAMES))["blocks.1"] == (2 * ONE, 2 * ONE + 4 * ONE)


class Doubled(torch.autograd.Function):
    """A product whose backward pass, written by hand, does one more."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return x @ weight

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        x, weight = ctx.saved_tensors
        return grads[0] @ weight.mT, x.mT @ (x @ weight + grads[0])


def test_a_function_of_the_users_own_is_the_units_that_calls_it() -> None:
    class Inner(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return Doubled.apply(x, self.weight)

    net = Net(in_order)
    net.blocks[1] = Inner(WIDTH, WIDTH, bias=False)
    found = flops(measured(net, NAMES))
    assert found["blocks.1"] == (ONE, 3 * ONE)
    assert found["blocks.0"] == found["blocks.2"] == (ONE, 2 * ONE)


class Nested(nn.Module):
    """A block that runs a layer of its own and an inner unit."""

    def __init__(self) -> None:
        super().__init__()
        self.own = nn.Linear(WIDTH, WIDTH, bias=False)
        self.inner = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.own(self.inner(self.own(x)))


def test_of_nested_units_the_inner_one_has_what_it_does() -> None:
    net = Net(in_order)
    net.blocks[1] = Nested()
    found = measured(net, ["blocks.0", "blocks.1", "blocks.1.inner", "blocks.2"])
    assert flops(found)["blocks.1"] == (2 * ONE, 4 * ONE)
    assert flops(found)["blocks.1.inner"] == (ONE, 2 * ONE)
    assert members(found)["blocks.1"] == ["blocks.1.own.weight"]
    assert found.calls == ("blocks.0", "blocks.1", "blocks.1.inner", "blocks.2")


def test_a_unit_whose_parameters_are_all_in_units_within_gives_its_work_to_what_is_around() -> None:
    net = Net(in_order, blocks=1)
    net.blocks[0] = Nested()
    found = measured(net, ["blocks.0", "blocks.0.own", "blocks.0.inner"])
    assert list(members(found)) == ["root", "blocks.0.own", "blocks.0.inner"]
    assert found.calls == ("blocks.0.own", "blocks.0.inner", "blocks.0.own")


@pytest.mark.slow
@settings(max_examples=40)
@given(data=st.data(), depth=st.integers(1, 4))
def test_any_route_through_units_is_booked_call_by_call(data: st.DataObject, depth: int) -> None:
    """Any order, any repetition, any frozen layers: each unit has the sum of its calls, all of it is somebody's."""
    route = data.draw(st.lists(st.integers(0, depth - 1), min_size=1, max_size=6), label="route")
    still = data.draw(st.sets(st.integers(0, depth - 1)), label="frozen")
    net = Net(lambda blocks, x: in_order([blocks[i] for i in route], x), depth)
    net.first.requires_grad_(False)
    for i in still:
        net.blocks[i].requires_grad_(False)
    found = measured(net, [f"blocks.{i}" for i in range(depth)])

    # by hand: a call makes a gradient of its weight if it is trained, and of its input if anything before it is
    forward, backward, reached = [0] * depth, [0] * depth, False
    for i in route:
        forward[i] += ONE
        backward[i] += ONE * ((i not in still) + reached)
        reached = reached or i not in still
    expected: dict[str, tuple[float, float]] = {"root": (3 * ONE, 2 * ONE * (1 + reached))}
    expected |= {f"blocks.{i}": (forward[i], backward[i]) for i in range(depth)}
    assert flops(found) == expected
    assert found.calls == tuple(f"blocks.{i}" for i in route)
    calls = {unit.name: unit.calls for unit in found.units}
    assert calls == {"root": 1, **{f"blocks.{i}": route.count(i) for i in range(depth)}}


@pytest.mark.slow
def test_the_sum_over_units_is_the_whole() -> None:
    """What a counter without owners finds."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.TransformerEncoderLayer(WIDTH, 2, 16, 0.0, batch_first=True), nn.LSTM(WIDTH, WIDTH))

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.scale = net, nn.Parameter(torch.ones(WIDTH, WIDTH))

        def forward(self, x: Tensor) -> Tensor:
            return self.net(x)[0] @ self.scale

    data = torch.ones(3, 4, WIDTH)
    model = Model()
    found = measured(model, ["net.0", "net.1"], data)
    with FlopCounter() as forward:
        value = model(data).sum()
    with FlopCounter() as backward:
        torch.autograd.grad(value, list(model.parameters()))
    assert sum(unit.forward_flops for unit in found.units) == forward.flops
    assert sum(unit.backward_flops for unit in found.units) == backward.flops
    assert [unit.name for unit in found.units] == ["root", "net.0", "net.1"]


# -- order and membership ----------------------------------------------------------------------------------------------


def test_units_stand_in_the_order_of_their_first_calls() -> None:
    found = measured(Net(lambda blocks, x: blocks[0](blocks[2](blocks[1](blocks[2](x))))), NAMES)
    assert list(members(found)) == ["root", "blocks.2", "blocks.1", "blocks.0"]
    assert found.calls == ("blocks.2", "blocks.1", "blocks.2", "blocks.0")


def test_without_parameters_of_its_own_there_is_no_root() -> None:
    """What is done outside of all units is then the first one's."""
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False))
    found = measured(net, ["0", "1"])
    assert flops(found) == {"0": (ONE, ONE), "1": (ONE, 2 * ONE)}


@pytest.mark.slow
@pytest.mark.parametrize("trained", [True, False])
@pytest.mark.parametrize("device", DEVICES)
def test_a_unit_that_is_used_without_being_called_is_none(device: str, trained: bool) -> None:
    """FSDP2 would not have gathered it: its parameters, frozen ones too, are those of what uses them."""
    net = Net(lambda blocks, x: F.linear(blocks[1](blocks[0](x)), blocks[2].weight))
    net.blocks[2].requires_grad_(trained)
    found = measured(net, NAMES, device=device)
    assert members(found)["root"] == ["first.weight", "blocks.2.weight", "head.weight"]
    assert flops(found)["root"] == (ROOT[0] + ONE, ROOT[1] + ONE * (1 + trained))
    assert found.calls == ("blocks.0", "blocks.1")


def test_its_parameters_are_those_of_the_innermost_called_unit_around_it() -> None:
    class Uses(Nested):
        def forward(self, x: Tensor) -> Tensor:
            return F.linear(self.own(x), self.inner.weight)

    net = Net(in_order)
    net.blocks[1] = Uses()
    found = measured(net, ["blocks.0", "blocks.1", "blocks.1.inner", "blocks.2"])
    assert members(found)["blocks.1"] == ["blocks.1.own.weight", "blocks.1.inner.weight"]
    assert list(members(found)) == ["root", "blocks.0", "blocks.1", "blocks.2"]


def test_a_unit_that_nothing_uses_stays_one_without_calls() -> None:
    found = measured(Net(lambda blocks, x: blocks[2](blocks[1](x))), NAMES)
    assert list(members(found)) == ["root", "blocks.1", "blocks.2", "blocks.0"]
    last = found.units[-1]
    assert (last.calls, last.forward_flops, last.backward_flops, last.differentiated) == (0, 0, 0, False)
    assert found.calls == ("blocks.1", "blocks.2")


def test_every_parameter_is_in_the_unit_that_holds_it() -> None:
    net = Net(in_order)
    found = measured(net, NAMES)
    assert {name: unit for unit, names in members(found).items() for name in names} == {
        name: unit_of(name, NAMES) for name, _ in net.named_parameters()
    }


# -- notes -------------------------------------------------------------------------------------------------------------


class InNumpy(torch.autograd.Function):
    """A layer whose work torch does not see, in either pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(weight)
        return torch.from_numpy(x.detach().numpy() @ weight.detach().numpy())

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        return torch.from_numpy(grads[0].numpy() @ ctx.saved_tensors[0].numpy().T), None


@pytest.mark.slow
def test_what_could_not_be_counted_is_noted_of_both_passes() -> None:
    found = measured(Net(lambda blocks, x: InNumpy.apply(x, blocks[0].weight)), NAMES)
    (line,) = found.notes
    assert "Tensor.numpy (4 calls" in line
    assert measured(Net(in_order), NAMES).notes == ()


@pytest.mark.slow
def test_neither_counting_a_module_nor_building_a_workload_imports_torchs_compiler() -> None:
    """That would take more than a second in every process of a run."""
    code = """
import sys, torch
from torch import nn
from simdist.workloads import ByteGPT
from simdist._src.models.flops import FlopCounter
ByteGPT(width=8, depth=1, heads=1, context=4).build(0, torch.float32, torch.device("cpu"))
net = nn.Sequential(nn.Conv1d(4, 8, 3, groups=2), nn.TransformerEncoderLayer(6, 2, 8, 0.0), nn.LSTM(6, 3))
with FlopCounter() as counter:
    net(torch.ones(2, 4, 8))[0].sum().backward()
assert counter.flops and not counter.unknown
assert "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True)
