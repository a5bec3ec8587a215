"""Operations that cannot be counted are reported with their share of the bytes, without false alarms."""

from __future__ import annotations

import ctypes
import re
import sys
import types
import unittest
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.flop_counter import flop_registry, register_flop_formula

from simdist._src.models.flops import FlopCounter, unknown_work
from simdist._src.models.flops.counter import FORMULAS
from simdist._src.models.flops.zero_flop_ops import ZERO_FLOP_NAMES, base_op_name, is_zero_flop_op
from tests.models.counting import DEVICES, Counted, counted, on, x

#: 5 rows, each multiplied by a 4 x 4 matrix
PRODUCT = 2 * 5 * 4 * 4


# -- what has no formula -----------------------------------------------------------------------------------------------


@pytest.fixture
def fused_mlp() -> Iterator[Any]:
    """An operation of the user's own, differentiable, that runs on shapes, too."""
    library = torch.library.Library("simdist_tests", "FRAGMENT")
    torch.library.define("simdist_tests::fused_mlp", "(Tensor x, Tensor w) -> Tensor", lib=library)

    def kernel(x, w):
        return (x @ w).relu() @ w

    torch.library.impl("simdist_tests::fused_mlp", "CPU", kernel, lib=library)
    torch.library.register_fake("simdist_tests::fused_mlp", lambda x, w: torch.empty_like(x), lib=library)
    torch.library.register_autograd("simdist_tests::fused_mlp", lambda ctx, g: (g, None), lib=library)
    yield torch.ops.simdist_tests.fused_mlp
    flop_registry.pop(torch.ops.simdist_tests.fused_mlp, None)
    library._destroy()


@pytest.mark.parametrize("device", DEVICES)
def test_a_users_operation_is_named_with_its_calls_and_its_share(fused_mlp: Any, device: str) -> None:
    given, weight = on(device, (x(5, 4), x(4, 4)))
    found = counted(lambda: fused_mlp(fused_mlp(given, weight), weight) @ weight)
    # what is around it is counted
    assert found.forward == PRODUCT
    assert found.unknown is not None
    assert "simdist_tests::fused_mlp (2 calls, " in found.unknown
    assert re.search(r"\d % .*bytes.*FLOPs.* 0\b", found.unknown)


def test_the_share_is_that_of_the_bytes_read_and_written(fused_mlp: Any) -> None:
    """Of four numbers in and two out twice, once by the operation: half."""
    a, b = torch.ones(2, 2), torch.ones(2, 2)
    with FlopCounter() as counter:
        fused_mlp(a, b)
        a * b
        # a view moves nothing
        a.view(4)
    assert "(1 call, 50 %" in str(unknown_work([counter]))


def test_a_formula_registered_with_torch_is_used(fused_mlp: Any) -> None:
    """The public way out for an operation of one's own."""
    register_flop_formula(fused_mlp)(lambda x, w, **_: 4 * x[0] * x[1] * w[1])
    assert counted(fused_mlp, x(5, 4), x(4, 4)) == Counted(4 * 5 * 4 * 4, 0)


class InNumpy(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, given: Tensor, weight: Tensor) -> Tensor:
        return torch.from_numpy(given.detach().numpy() @ weight.detach().numpy())

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        return grads[0], None


class ByPointer(torch.autograd.Function):
    """Writes memory that torch has handed out, as kernels do that are no operations of torch."""

    @staticmethod
    def forward(ctx: Any, given: Tensor) -> Tensor:
        out = torch.empty_like(given)
        ctypes.memmove(out.data_ptr(), given.data_ptr(), given.numel() * given.element_size())
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        return grads[0]


def test_work_in_numpy_is_named() -> None:
    found = counted(lambda given, weight: InNumpy.apply(given, weight) @ weight, x(5, 4), x(4, 4))
    assert found.forward == PRODUCT
    assert "Tensor.numpy (2 calls" in str(found.unknown)


def test_memory_that_nobody_wrote_tells_of_a_kernel_that_torch_does_not_see() -> None:
    found = counted(lambda given, weight: ByPointer.apply(given) @ weight, x(5, 4), x(4, 4))
    assert "outside PyTorch (1 call" in str(found.unknown)


def test_memory_that_is_filled_tells_nothing() -> None:
    def fills(given: Tensor, weight: Tensor) -> Tensor:
        written, part = torch.empty_like(given), torch.empty(10, 4)
        written.copy_(given)
        part[:5], part[5:] = given, 1
        return written @ torch.mm(weight, weight, out=torch.empty(4, 4)) + part[:5] + torch.empty(5, 4).normal_()

    assert counted(fills, x(5, 4, grad=False), x(4, 4, grad=False)).unknown is None


def test_indices_may_leave_for_bookkeeping() -> None:
    def routed(given: Tensor, weight: Tensor) -> Tensor:
        counts = torch.bincount(given.argmax(-1), minlength=4).numpy()
        return given.split([int(counts.sum())])[0] @ weight

    assert counted(routed, x(5, 4), x(4, 4)) == Counted(PRODUCT, 2 * PRODUCT)


def test_several_are_named_in_one_line_the_largest_first(fused_mlp: Any) -> None:
    def both(given, weight):
        return fused_mlp(given, weight) + InNumpy.apply(given, weight)

    line = str(counted(both, x(5, 4), x(4, 4)).unknown)
    assert line.index("simdist_tests::fused_mlp") < line.index("Tensor.numpy")
    assert re.search(r"their FLOPs.* 0\b", line)


def test_a_formula_that_does_not_fit_is_unknown_work(fused_mlp: Any) -> None:
    register_flop_formula(fused_mlp)(lambda x, w, **_: w[2])
    assert "simdist_tests::fused_mlp (1 call" in str(counted(fused_mlp, x(5, 4), x(4, 4)).unknown)


# -- what is known to have no matrix work ------------------------------------------------------------------------------


def test_no_name_has_a_formula_and_says_that_it_has_no_work() -> None:
    assert not {base_op_name(name) for name in FORMULAS if "::" not in name} & ZERO_FLOP_NAMES


def test_every_name_is_an_operation_of_torch() -> None:
    operations = {name.partition("::")[2].partition(".")[0] for name in torch._C._dispatch_get_all_op_names()}
    assert {base_op_name(name) for name in operations} >= ZERO_FLOP_NAMES


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "mm",
        "_sparse_sparse_matmul",
        "quantized_lstm",
        "_triton_multi_head_attention",
        "_weight_int4pack_mm",
        "mkldnn_linear",
    ],
)
def test_matrix_work_is_never_taken_for_none(name: str) -> None:
    packet = getattr(torch.ops.aten, name)
    assert not any(is_zero_flop_op(getattr(packet, overload)) for overload in packet.overloads())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.cover(0)
def test_none_of_torchs_own_samples_raises_a_false_alarm(
    monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config
) -> None:
    """PyTorch tests each of its 600 functions on samples of its own: none does unknown work, and every formula fits.

    Its list asks for a package that only its test runner needs.
    """
    monkeypatch.setitem(sys.modules, "expecttest", types.SimpleNamespace(TestCase=unittest.TestCase))
    from torch.testing._internal.common_methods_invocations import op_db

    # looks through all modules for the test's name, at every sample
    for module in ("common_utils", "opinfo.core"):
        monkeypatch.setattr(f"torch.testing._internal.{module}.extract_test_fn", lambda: None)
    # Seeding the generators of absent devices formats a stack trace for each, also at every sample.
    monkeypatch.setattr(torch, "manual_seed", torch.default_generator.manual_seed)
    unknown: dict[str, str] = {}
    count = 20 if pytestconfig.getoption("--all-cases") else 6
    for op in op_db:
        floats = torch.float32 in op.dtypes
        if op.name.startswith("jiterator") or not op.dtypes:
            continue  # for GPUs
        dtype = torch.float32 if floats else min(op.dtypes, key=str)
        samples = op.sample_inputs("cpu", dtype, requires_grad=op.supports_autograd and floats)
        for _, sample in zip(range(count), samples, strict=False):
            with FlopCounter() as counter:
                out = op(sample.input, *sample.args, **sample.kwargs)
                found = [y for y in torch.utils._pytree.tree_leaves(out) if isinstance(y, Tensor) and y.requires_grad]
                if found and all(y.layout is torch.strided for y in found):
                    torch.autograd.backward([(y.abs() if y.is_complex() else y).sum() for y in found])
            unknown |= dict.fromkeys(counter.unknown, op.name)
    assert not unknown


def test_the_module_under_count_keeps_its_bits() -> None:
    """Counting watches and changes nothing: same outputs, same gradients."""
    torch.manual_seed(0)
    layer, given = nn.LSTM(3, 5, 2), x(7, 2, 3)
    plain = layer(given)[0]
    expected = torch.autograd.grad(plain.square().sum(), list(layer.parameters()))
    with FlopCounter():
        out = layer(given)[0]
        found = torch.autograd.grad(out.square().sum(), list(layer.parameters()))
    assert torch.equal(out, plain)
    assert all(map(torch.equal, found, expected, strict=True))
