"""Layers that are one kernel on a GPU and several operators on the CPU, whose memory traffic is that of the former."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.rank.operator_bytes import count_bytes, list_tensors
from simdist._src.extras.launcher.rank.operator_counter import (
    count_fused_kernel,
    hide_traffic,
    is_traffic_counted,
    open_library,
)


def fuse_operators(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that costs one access to each operand. Its backward pass also reads the inputs again."""

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        if not is_traffic_counted():
            return function(*args, **kwargs)
        with hide_traffic():
            out = function(*args, **kwargs)
        inputs = list_tensors((*args, *kwargs.values()))
        results = [x for x in list_tensors([out]) if not any(x is given for given in inputs)]
        if results:
            read = sum(map(count_bytes, inputs))
            written = sum(map(count_bytes, results))
            count_fused_kernel(read + written, inputs)
            if (node := results[0].grad_fn) is not None:
                node.register_hook(lambda gradients, incoming: count_fused_kernel(2 * read + written, ()))
        return out

    return run


def _apply_formula(op: Any, *args: Any) -> Any:
    return op._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args)


def _normalize(input: Tensor, shape: Any, weight: Tensor | None = None, eps: float | None = None) -> Any:
    # The view casts the formula's float32 gradient to the weight's dtype, as a GPU returns it. FSDP2 would keep either.
    weight = None if weight is None else weight.view_as(weight)
    return _apply_formula(torch.ops.aten.rms_norm.default, input, shape, weight, eps)


def fuse_layers() -> None:
    """Count dropout and RMSNorm as one kernel each. Their values stay those of torch's own formulas."""
    dropout = torch.ops.aten.dropout.default
    formulas: dict[Any, Callable[..., Any]] = {
        dropout: functools.partial(_apply_formula, dropout),
        torch.ops.aten.rms_norm.default: _normalize,
    }
    for op, formula in formulas.items():
        open_library("aten").impl(op, fuse_operators(formula), "AutogradCPU")
