"""The classes of operators that a launch with ``--shapes-only`` treats differently."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Literal

import torch
from torch._library.custom_ops import OPDEFS

from simdist._src.models.flops.counter import find_formula
from simdist._src.models.flops.zero_flop_ops import is_view

Kind = Literal["view", "composite", "wrapper", "read", "like", "overwrite", "compute", "custom"]
CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
#: Namespaces whose kernels only call other operators and process groups.
_WRAPPERS = ("c10d", "_c10d_functional", "_c10d_functional_autograd", "_dtensor", "fsdp")
#: Operators that touch no data, although their schemas do not show it.
_VIEWS = ("_unsafe_view", "unsafe_split", "unsafe_split_with_sizes", "set_", "is_same_size", "is_pinned", "is_set_to")
#: Besides the pointwise ones and the reductions, the operators that a compiler fuses with their neighbors.
_FUSIBLE = (
    *("_to_copy", "gather", "cat", "stack", "gelu", "gelu_backward"),
    *("_softmax", "_softmax_backward_data", "_log_softmax", "_log_softmax_backward_data", "silu_backward"),
    *("nll_loss_forward", "nll_loss_backward", "native_layer_norm", "native_layer_norm_backward"),
    *("slice_backward", "select_backward", "empty_like", "new_empty"),  # the last two are the stand-in of RMSNorm
)


@cache
def classify(op: Any) -> Kind:
    """Return how to run an operator. A ``custom`` one is not torch's, and has no FLOP formula."""
    name = op._opname
    if op.namespace in _WRAPPERS or op is torch.ops.aten.scaled_dot_product_attention.default:
        return "wrapper"
    if op.namespace in ("profiler", "prim") or name in _VIEWS or not torch._C._dispatch_has_kernel(op.name()):
        return "view"
    keys = torch._C.DispatchKey
    has_own_kernel = op.has_kernel_for_any_dispatch_key(CPU_KEYS)
    if torch._C._dispatch_has_kernel_for_dispatch_key(op.name(), keys.CompositeImplicitAutograd) and not has_own_kernel:
        return "composite"  # it arrives whole only in inference mode
    if is_view(op) or torch.Tag.inplace_view in op.tags:
        return "view"
    if op.namespace not in ("aten", "prims") and find_formula(op) is None:
        return "custom"
    if name in ("_local_scalar_dense", "equal", "allclose"):
        return "read"
    if (name.endswith("_like") or name.startswith("new_")) and "empty" not in name:
        return "like"
    return "overwrite" if name in ("copy_", "fill_", "zero_") else "compute"


@cache
def is_fusible(op: Any) -> bool:
    """Return whether compiled code can run an operator without storing its inputs and results."""
    return torch.Tag.pointwise in op.tags or torch.Tag.reduction in op.tags or op._opname in _FUSIBLE


@cache
def is_allocation(op: Any) -> bool:
    """Return whether an operator returns a blank tensor, such as a script passes to a kernel for its results."""
    return bool({"empty", "zeros", "full"}.intersection(op._opname.split("_")))


def find_python_kernel(op: Any) -> Callable[..., Any] | None:
    """Return the function that implements a ``torch.library.custom_op`` on a GPU, if ``op`` is one."""
    kernels = getattr(OPDEFS.get(op._schema.name), "_backend_fns", {})
    return kernels.get("cuda", kernels.get(None))
