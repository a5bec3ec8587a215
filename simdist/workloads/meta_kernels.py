"""Kernels that GPUs have and the meta device takes apart: what they keep for the backward pass, without their numbers.

On shapes alone ``F.rms_norm`` and ``F.scaled_dot_product_attention`` run as many small operations, which keep copies in
single precision, and all scores. On a GPU one kernel does each, and keeps its input and a number a row.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FunctionType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode


class FusedKernels(TorchFunctionMode):
    """Lets functions that run inside keep what GPU kernels keep; for tensors on the meta device."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (F.rms_norm, torch.rms_norm):
            return _norm(*args, **kwargs)
        if func is F.scaled_dot_product_attention:
            return _attend(*args, **kwargs)
        if func is F.multi_head_attention_forward:
            return _with_fused_attention(func)(*args, **kwargs)
        return func(*args, **kwargs)


def _with_fused_attention(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of a ``torch.nn.functional`` function that calls :func:`_attend` for attention.

    PyTorch disables a mode while the mode handles a call, so the mode cannot intercept the inner call itself.
    ``torch.overrides.redispatch_function`` would allow that, but older supported PyTorch versions lack it.
    """
    namespace = {**function.__globals__, "scaled_dot_product_attention": _attend}
    copy = FunctionType(function.__code__, namespace, function.__name__, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    # The function passes itself, looked up by its global name, to any enclosing mode.
    namespace[function.__name__] = copy
    return copy


def _norm(input: Tensor, normalized_shape: Any, weight: Tensor | None = None, eps: float | None = None) -> Tensor:
    found: Tensor = _Norm.apply(input, weight, len(normalized_shape))  # type: ignore[no-untyped-call]  # torch leaves it without types
    return found


def _attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Return what a flash kernel does, which keeps no scores.

    Heads of keys and values that several heads of queries share are not copied.
    """
    if enable_gqa:
        shared = query.unflatten(-3, (key.shape[-3], -1)).flatten(-3, -2)
        each: Tensor = _attend(shared, key, value).unflatten(-2, (-1, query.shape[-2])).flatten(-4, -3)
        return each
    leading = torch.broadcast_shapes(*(x.shape[:-2] for x in (query, key, value)))
    query, key, value = (x.expand(*leading, *x.shape[-2:]) for x in (query, key, value))
    if len(leading) == 2 and query.shape[-1] == value.shape[-1]:
        found: Tensor = torch.ops.aten._scaled_dot_product_flash_attention(query, key, value)[0]
        return found
    out: Tensor = _Attention.apply(query, key, value)  # type: ignore[no-untyped-call]  # torch leaves it without types
    return out


class _Norm(torch.autograd.Function):
    """Keeps the input and one number a row."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor | None, dims: int) -> Tensor:
        rows = x.new_empty(x.shape[: x.ndim - dims], dtype=torch.float32)
        ctx.save_for_backward(x, weight, rows)
        return torch.empty_like(x)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, _ = ctx.saved_tensors
        return torch.empty_like(x), None if weight is None else torch.empty_like(weight), None


class _Attention(torch.autograd.Function):
    """For other dimensions; keeps queries, keys, values, the result, and one number a query (arXiv 2307.08691)."""

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        out = q.new_empty((*q.shape[:-1], v.shape[-1]))
        ctx.save_for_backward(q, k, v, out, q.new_empty(q.shape[:-1], dtype=torch.float32))
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, ...]:
        q, k, v, *_ = ctx.saved_tensors
        return torch.empty_like(q), torch.empty_like(k), torch.empty_like(v)
