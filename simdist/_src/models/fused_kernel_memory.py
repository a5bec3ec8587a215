"""Meta-device stand-ins for fused GPU kernels, for measuring activation memory.

On meta tensors, ``F.rms_norm`` and ``F.scaled_dot_product_attention`` decompose into many small operations that save
float32 copies and the full attention scores for backward. The fused GPU kernels save little more than their inputs and
one statistic per row. The stand-ins save the same tensors as those kernels and compute no values.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FunctionType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

_fuses_loss = ContextVar("fuses_loss", default=False)
#: The attribute of a tensor that was cast from another, which it references weakly.
_CAST_FROM = "_simdist_cast_from"


@contextmanager
def fusing_loss(enabled: bool) -> Iterator[None]:
    """Choose whether :class:`FusedKernels` also replaces the cross entropy within the block."""
    token = _fuses_loss.set(enabled)
    try:
        yield
    finally:
        _fuses_loss.reset(token)


def is_loss_fused() -> bool:
    """Return whether the caller is within an enabled :func:`fusing_loss`."""
    return _fuses_loss.get()


class FusedKernels(TorchFunctionMode):
    """Thread-local mode that replaces RMSNorm and attention by fused stand-ins. For meta tensors only."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (F.rms_norm, torch.rms_norm):
            return _norm(*args, **kwargs)
        if func is F.scaled_dot_product_attention:
            return _attend(*args, **kwargs)
        if func is F.multi_head_attention_forward:
            return replace_globals(func, scaled_dot_product_attention=_attend)(*args, **kwargs)
        if func is F.cross_entropy and is_loss_fused():
            return _cross_entropy(*args, **kwargs)
        out = func(*args, **kwargs)
        if func in (Tensor.float, Tensor.to) and is_loss_fused() and out is not args[0]:
            setattr(out, _CAST_FROM, weakref.ref(args[0]))
        return out


def replace_globals(function: Callable[..., Any], **replacements: Any) -> Callable[..., Any]:
    """Return a copy of a Python function that finds other values under some global names.

    PyTorch disables a mode while the mode handles a call, so the mode cannot intercept an inner call itself.
    ``torch.overrides.redispatch_function`` would allow that, but older supported PyTorch versions lack it.
    """
    namespace = {**function.__globals__, **replacements}
    copy = FunctionType(function.__code__, namespace, function.__name__, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    # The function passes itself, looked up by its global name, to any enclosing mode.
    namespace[function.__name__] = copy
    return copy


def _norm(input: Tensor, normalized_shape: Any, weight: Tensor | None = None, eps: float | None = None) -> Tensor:
    out: Tensor = _Norm.apply(input, weight, len(normalized_shape))
    return out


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
    """Emulate flash attention, which saves no scores and does not copy shared key/value heads."""
    if enable_gqa:
        shared = query.unflatten(-3, (key.shape[-3], -1)).flatten(-3, -2)
        per_head: Tensor = _attend(shared, key, value).unflatten(-2, (-1, query.shape[-2])).flatten(-4, -3)
        return per_head
    leading = torch.broadcast_shapes(*(x.shape[:-2] for x in (query, key, value)))
    query, key, value = (x.expand(*leading, *x.shape[-2:]) for x in (query, key, value))
    if len(leading) == 2 and query.shape[-1] == value.shape[-1]:
        flash_out: Tensor = torch.ops.aten._scaled_dot_product_flash_attention(query, key, value)[0]
        return flash_out
    out: Tensor = _Attention.apply(query, key, value)
    return out


def _cross_entropy(input: Tensor, target: Tensor, *args: Any, reduction: str = "mean", **kwargs: Any) -> Tensor:
    """Emulate a fused cross entropy, which reads the logits as they were before any cast to float32."""
    source = getattr(input if input._base is None else input._base, _CAST_FROM, lambda: None)()
    shape = (input.shape[0], *input.shape[2:]) if reduction == "none" else ()
    out: Tensor = _Loss.apply(input if source is None else source, shape)
    return out


class _Loss(torch.autograd.Function):
    """Fused cross entropy stand-in that saves the logits, and allocates only their gradient."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, shape: tuple[int, ...]) -> Tensor:
        ctx.save_for_backward(logits)
        return logits.new_empty(shape, dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return torch.empty_like(ctx.saved_tensors[0]), None


class _Norm(torch.autograd.Function):
    """Fused RMSNorm stand-in that saves the input, the weight and one float32 statistic per row."""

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
    """Flash attention stand-in (arXiv 2307.08691) for shapes that torch's flash operator does not support.

    Saves the queries, keys, values, the output and one float32 statistic per query.
    """

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        out = q.new_empty((*q.shape[:-1], v.shape[-1]))
        ctx.save_for_backward(q, k, v, out, q.new_empty(q.shape[:-1], dtype=torch.float32))
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, ...]:
        q, k, v, *_ = ctx.saved_tensors
        return torch.empty_like(q), torch.empty_like(k), torch.empty_like(v)
