"""Losses of batches without labels, whose mean over no elements is NaN in PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from simdist._src.worker.program.objective import UNLABELED_LOSS

_DIVISIONS = frozenset({"div", "div_", "divide", "true_divide", "__truediv__", "__itruediv__"})


def skip_empty_means(compute_loss: Callable[[], Tensor]) -> Tensor:
    """Return a loss in which means over no elements are zero, and :data:`UNLABELED_LOSS` if it has no other term.

    Only a pass whose loss is NaN is repeated with the replacement, so other passes keep their kernels and speed. A
    diverged model's loss stays NaN.

    Args:
        compute_loss: Loads the parameters and buffers, and runs the forward pass.
    """
    loss = compute_loss()
    if loss.is_meta:
        return loss
    if not loss.isnan():
        return loss + 0.0  # a perfect cross entropy is a negative zero too, and this sum is a positive one
    with _EmptyMeanMode():
        loss = compute_loss()
    if loss == 0:
        loss = loss.clone()
        loss.detach().fill_(UNLABELED_LOSS)
    return loss


class _EmptyMeanMode(TorchFunctionMode):
    """Gives zero for a loss whose targets are all ignored, a mean of an empty tensor, and a sum over a count of 0."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not args or not isinstance(first := args[0], Tensor):
            return func(*args, **kwargs)
        if getattr(func, "__name__", "") in _DIVISIONS and len(args) == 2 and first.ndim <= 1:
            count = torch.as_tensor(args[1], device=first.device)
            if not count.requires_grad and (empty := (first == 0) & (count == 0)).any():
                return func(first, torch.where(empty, 1, count), **kwargs)
        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.ndim == 0 and not result.is_meta and result.isnan():
            if not first.numel():
                return first.sum()
            if func in (F.cross_entropy, F.nll_loss):
                return func(*args, **{**kwargs, "reduction": "sum"})
        return result
