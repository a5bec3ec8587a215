"""Operators that stand in for fused GPU kernels and declare their own FLOPs. On the CPU, they return zeros."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import count_attended_keys
from simdist._src.worker.counting.operation import Formula

#: Attention has its own operator, because selective activation checkpointing recognizes it by name.
_ATTENTION, _OTHER = "_scaled_dot_product_stand_in", "kernel_stand_in"
ATTENTION_STAND_IN = f"simdist::{_ATTENTION}"
_ATTENTION_GRADIENT = "attention_gradient_stand_in"
ATTENTION_GRADIENT_STAND_IN = f"simdist::{_ATTENTION_GRADIENT}"
_NAMES = (_ATTENTION, _ATTENTION_GRADIENT, _OTHER)
#: ``executed_share`` is the share of the FLOPs that the kernel executes, because it skips masked blocks. ``tuned`` is
#: whether it is known to be written for the GPU's architecture.
_SCHEMA = "(Tensor[] inputs, int[] shape, float flops, float executed_share=1.0, bool tuned=False) -> Tensor"
_LIBRARY = torch.library.Library("simdist", "FRAGMENT")
for _name in _NAMES:
    torch.library.define(f"simdist::{_name}", _SCHEMA, lib=_LIBRARY)
    torch.library.impl(f"simdist::{_name}", "Meta", lambda inputs, shape, *_: inputs[0].new_empty(shape), lib=_LIBRARY)
    torch.library.impl(f"simdist::{_name}", "CPU", lambda inputs, shape, *_: inputs[0].new_zeros(shape), lib=_LIBRARY)

STAND_IN_FORMULAS: dict[str, Formula] = {f"simdist::{name}": lambda op: float(op.arguments["flops"]) for name in _NAMES}


class _Kernel(NamedTuple):
    name: str
    shape: list[int]
    forward_flops: float
    backward_flops: float
    executed_share: float = 1.0
    tuned: bool = False


class AttendedKeys(NamedTuple):
    """The mean number of keys per query that count as FLOPs, and of those in the blocks that a kernel executes."""

    counted: float
    executed: float


def count_keys(queries: int, keys: int, window: int | None = None, causal: bool = True) -> AttendedKeys:
    """Return the keys per query of one sequence. ``causal`` applies if there are as many keys as queries."""
    counted = keys if window is None else min(window, keys)
    return AttendedKeys(counted, count_attended_keys(keys, counted, causal) if queries == keys else counted)


def run_kernel(inputs: Iterable[Any], shape: Sequence[int], multiply_adds: float) -> Tensor:
    """Return the output of a kernel that saves only its inputs, and whose backward pass costs twice the forward pass.

    Args:
        inputs: The kernel's arguments, of which only tensors count. The output has the dtype of the first.
        shape: The shape of the output.
    """
    return _apply(_Kernel(_OTHER, list(shape), 2.0 * multiply_adds, 4.0 * multiply_adds), inputs)


def run_attention(
    query: Tensor, key: Tensor, value: Tensor, keys_per_query: int, biases: Iterable[Any] = (), causal: bool = True
) -> Tensor:
    """Return the output [batch, length, heads, d_v] of fused attention over [batch, heads, length, d].

    FLOPs follow :mod:`simdist._src.models.flops.attention`. Like flash attention (arXiv 2307.08691), the kernel saves
    its inputs, its output and one float32 statistic per query.

    Args:
        biases: Further arguments. Tensors that require grad, such as attention sinks, receive a gradient.
        causal: Whether a query attends only to earlier keys. It applies if there are as many keys as queries.
    """
    keys = count_keys(query.shape[-2], key.shape[-2], keys_per_query, causal)
    return run_masked_attention(query, key, value, keys, biases)


def run_masked_attention(
    query: Tensor, key: Tensor, value: Tensor, keys: AttendedKeys, biases: Iterable[Any], tuned: bool = False
) -> Tensor:
    """Return the output of :func:`run_attention` for any mask, given the ``keys`` that it keeps."""
    batch, heads, length, d = query.shape
    d_v = value.shape[-1]
    pairs = batch * heads * length * keys.counted
    learned = [x for x in biases if isinstance(x, Tensor) and x.requires_grad]
    factors = query.requires_grad + key.requires_grad
    backward = pairs * (d * factors + d_v * (value.requires_grad + bool(factors or learned)))
    share = keys.executed / keys.counted if keys.counted else 1.0
    kernel = _Kernel(_ATTENTION, [batch, length, heads, d_v], 2.0 * pairs * (d + d_v), 2.0 * backward, share, tuned)
    return _apply(kernel, (query, key, value, *learned))


def _apply(kernel: _Kernel, inputs: Iterable[Any]) -> Tensor:
    tensors = [x for x in inputs if isinstance(x, Tensor)]
    out: Tensor = KernelStandIn.apply(kernel, *tensors)
    return out


class KernelStandIn(torch.autograd.Function):
    """Autograd function that allocates a kernel's output and gradients, and reports its FLOPs to the dispatcher."""

    @staticmethod
    def forward(ctx: Any, kernel: _Kernel, *inputs: Tensor) -> Tensor:
        operator = getattr(torch.ops.simdist, kernel.name)
        out: Tensor = operator(inputs, kernel.shape, kernel.forward_flops, kernel.executed_share, kernel.tuned)
        results = (out, out.new_zeros(kernel.shape[:-1], dtype=torch.float32)) if kernel.name == _ATTENTION else ()
        ctx.save_for_backward(*inputs, *results)
        ctx.kernel = kernel
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        operator = getattr(torch.ops.simdist, _ATTENTION_GRADIENT if ctx.kernel.name == _ATTENTION else _OTHER)
        operator([*saved, *grads], [0], ctx.kernel.backward_flops, ctx.kernel.executed_share, ctx.kernel.tuned)
        needed = zip(saved, ctx.needs_input_grad[1:], strict=False)
        return None, *(torch.zeros_like(x) if need else None for x, need in needed)
