"""Meta-device operators that stand in for fused GPU kernels and declare their own FLOPs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from simdist.workloads.flops.operation import Formula

#: Attention has its own operator, because selective activation checkpointing recognizes it by name.
_ATTENTION, _OTHER = "_scaled_dot_product_stand_in", "kernel_stand_in"
_LIBRARY = torch.library.Library("simdist", "FRAGMENT")
for _name in (_ATTENTION, _OTHER):
    torch.library.define(f"simdist::{_name}", "(Tensor[] inputs, int[] shape, float flops) -> Tensor", lib=_LIBRARY)
    torch.library.impl(f"simdist::{_name}", "Meta", lambda inputs, shape, _: inputs[0].new_empty(shape), lib=_LIBRARY)

STAND_IN_FORMULAS: dict[str, Formula] = {
    f"simdist::{name}": lambda op: float(op.arguments["flops"]) for name in (_ATTENTION, _OTHER)
}


def run_kernel(inputs: Iterable[Any], shape: Sequence[int], multiply_adds: float) -> Tensor:
    """Return the output of a kernel that saves only its inputs, and whose backward pass costs twice the forward pass.

    Args:
        inputs: The kernel's arguments, of which only tensors count. The output has the dtype of the first.
        shape: The shape of the output.
    """
    return _apply(_OTHER, inputs, shape, multiply_adds, 2 * multiply_adds)


def run_attention(query: Tensor, key: Tensor, value: Tensor, keys_per_query: int, biases: Iterable[Any] = ()) -> Tensor:
    """Return the output [batch, length, heads, d_v] of fused attention over [batch, heads, length, d].

    FLOPs follow :mod:`simdist.workloads.flops.attention`. Like flash attention (arXiv 2307.08691), the kernel saves its
    inputs, its output and one float32 statistic per query.

    Args:
        biases: Further arguments. Tensors that require grad, such as attention sinks, receive a gradient.
    """
    batch, heads, length, d = query.shape
    d_v, pairs = value.shape[-1], batch * heads * length * min(keys_per_query, key.shape[-2])
    learned = [x for x in biases if isinstance(x, Tensor) and x.requires_grad]
    factors = query.requires_grad + key.requires_grad
    backward = pairs * (d * factors + d_v * (value.requires_grad + bool(factors or learned)))
    return _apply(_ATTENTION, (query, key, value, *learned), (batch, length, heads, d_v), pairs * (d + d_v), backward)


def _apply(name: str, inputs: Iterable[Any], shape: Sequence[int], forward: float, backward: float) -> Tensor:
    tensors = [x for x in inputs if isinstance(x, Tensor)]
    out: Tensor = KernelStandIn.apply(name, list(shape), 2.0 * forward, 2.0 * backward, *tensors)  # type: ignore[no-untyped-call]  # torch leaves it without types
    return out


class KernelStandIn(torch.autograd.Function):
    """Autograd function that allocates a kernel's output and gradients, and reports its FLOPs to the dispatcher."""

    @staticmethod
    def forward(ctx: Any, name: str, shape: list[int], forward: float, backward: float, *inputs: Tensor) -> Tensor:
        out: Tensor = getattr(torch.ops.simdist, name)(inputs, shape, forward)
        results = (out, out.new_zeros(shape[:-1], dtype=torch.float32)) if name == _ATTENTION else ()
        ctx.save_for_backward(*inputs, *results)
        ctx.flops = backward
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        getattr(torch.ops.simdist, _OTHER)([*grads, *saved], [0], ctx.flops)
        needed = zip(saved, ctx.needs_input_grad[4:], strict=False)
        return None, None, None, None, *(torch.zeros_like(x) if need else None for x, need in needed)
