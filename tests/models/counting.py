"""Helpers that count a function's FLOPs on the CPU, as a run does, and on the meta device, as ``simdist plan`` does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from simdist._src.models.flops import FlopCounter, unknown_work

DEVICES = ("cpu", "meta")


class Counted(NamedTuple):
    """Forward and backward FLOPs, and the note about operations that could not be counted."""

    forward: float
    backward: float
    unknown: str | None = None


def counted(function: Callable[..., Any], *given: Any) -> Counted:
    """Count the FLOPs of a call and of a backward pass from the sum of its outputs."""
    with FlopCounter() as forward:
        out = function(*given)
    found = [x for x in tree_leaves(out) if isinstance(x, Tensor) and x.requires_grad]
    with FlopCounter() as backward:
        if found:
            sum((x.abs() if x.is_complex() else x.square()).sum() for x in found).backward()
    return Counted(forward.flops, backward.flops, unknown_work((forward, backward)))


def on(device: str, value: Any) -> Any:
    """Return a tensor, a module or a tuple of them on a device; a tensor that requires grad is a leaf there."""
    if isinstance(value, Tensor):
        return value.detach().to(device).requires_grad_(value.requires_grad)
    if isinstance(value, nn.Module):
        return value.to(device)
    return tuple(on(device, x) for x in value)


def x(*shape: int, grad: bool = True, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return an input with varied values, so that matrix decompositions exist."""
    tensor = torch.ones(shape, dtype=dtype) + 0.1 * torch.arange(torch.Size(shape).numel()).reshape(shape).cos()
    return tensor.to(dtype).requires_grad_(grad)
