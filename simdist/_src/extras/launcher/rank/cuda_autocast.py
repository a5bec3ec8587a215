"""The operators that CUDA's autocast casts and the CPU's does not, by the policies of ``ATen/autocast_mode.h``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from simdist._src.extras.launcher.placement import get_place
from simdist._src.extras.launcher.rank.operator_counter import open_library

_AUTOCAST = torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastCPU)
_LOWER_PRECISION = (
    *("_convolution", "convolution", "addmv", "addr", "mv", "einsum", "chain_matmul", "linalg_multi_dot"),
    *("lstm_cell", "gru_cell", "rnn_tanh_cell", "rnn_relu_cell"),
)
_FLOAT32 = (
    *("acos", "asin", "cosh", "sinh", "tan", "erfinv", "exp", "expm1", "log", "log10", "log2", "log1p", "logsumexp"),
    *("reciprocal", "rsqrt", "pow", "softplus", "layer_norm", "native_layer_norm", "rms_norm", "group_norm"),
    *("norm", "frobenius_norm", "nuclear_norm", "cosine_similarity", "dist", "pdist", "renorm"),
    *(f"{name}{dims}d" for name in ("upsample_nearest", "_upsample_nearest_exact") for dims in (1, 2, 3)),
    *("upsample_linear1d", "upsample_bilinear2d", "upsample_trilinear3d", "upsample_bicubic2d"),
    *("_upsample_bilinear2d_aa", "_upsample_bicubic2d_aa"),
)
#: These return float32 unless the caller gives a ``dtype``.
_FLOAT32_RESULT = ("softmax", "log_softmax", "sum", "cumsum", "cumprod", "linalg_vector_norm", "linalg_matrix_norm")
_WIDEST = ("addcdiv", "addcmul", "atan2", "bilinear", "cross", "dot", "vdot", "index_put", "tensordot", "scatter_add")


def extend_autocast() -> None:
    """Add to the CPU's autocast whichever of the operators this version of torch casts only on CUDA."""
    policies: dict[tuple[str, ...], Callable[..., Any]] = {
        _LOWER_PRECISION: _run_in_lower_precision,
        _FLOAT32: partial(_run_in, torch.float32),
        _FLOAT32_RESULT: _run_with_float32_result,
        _WIDEST: _run_in_widest,
    }
    has_kernel: Any = torch._C._dispatch_has_kernel_for_dispatch_key
    by_name = {f"aten::{name}": policy for names, policy in policies.items() for name in names}
    for full_name in torch._C._dispatch_get_all_op_names():
        name, _, overload = full_name.partition(".")
        if name in by_name and has_kernel(full_name, "AutocastCUDA") and not has_kernel(full_name, "AutocastCPU"):
            op = getattr(getattr(torch.ops.aten, name.removeprefix("aten::")), overload or "default")
            open_library("aten").impl(op, partial(by_name[name], op), "AutocastCPU")


def _is_eligible(x: object) -> bool:
    return isinstance(x, Tensor) and x.is_floating_point() and x.dtype is not torch.float64 and get_place(x).is_gpu


def _run_in(target: torch.dtype, op: Any, /, *args: Any, **kwargs: Any) -> Any:
    with torch._C._ExcludeDispatchKeyGuard(_AUTOCAST):
        return op(*tree_map(lambda x: x.to(target) if _is_eligible(x) else x, args), **kwargs)


def _run_in_lower_precision(op: Any, /, *args: Any, **kwargs: Any) -> Any:
    return _run_in(torch.get_autocast_dtype("cpu"), op, *args, **kwargs)


def _run_in_widest(op: Any, /, *args: Any, **kwargs: Any) -> Any:
    if any(_is_eligible(x) and x.dtype is torch.float32 for x in tree_leaves(args)):
        return _run_in(torch.float32, op, *args, **kwargs)
    return _run_in_lower_precision(op, *args, **kwargs)


def _run_with_float32_result(op: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _is_eligible(args[0]) and not any(isinstance(x, torch.dtype) for x in (*args, *kwargs.values())):
        kwargs["dtype"] = torch.float32
    with torch._C._ExcludeDispatchKeyGuard(_AUTOCAST):
        return op(*args, **kwargs)
