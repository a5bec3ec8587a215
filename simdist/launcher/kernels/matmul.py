"""Matmuls with ``out_dtype``, for which torch has only CUDA kernels."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist.launcher.rank.operator_counter import open_library


def provide_mixed_matmuls() -> None:
    """Give the CPU the kernels that it lacks."""
    for name in ("mm", "bmm", "addmm", "baddbmm"):
        packet = getattr(torch.ops.aten, name)
        for op in (packet.dtype, packet.dtype_out):
            if not op.has_kernel_for_dispatch_key(torch._C.DispatchKey.CPU):
                open_library("aten").impl(op, partial(_multiply, getattr(torch, name)), "CPU")


def _multiply(function: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
    *operands, dtype = args
    with torch.autocast("cpu", enabled=False):
        return function(*(x.to(dtype) for x in operands), **kwargs)
