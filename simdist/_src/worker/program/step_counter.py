"""A step counter that reads as one number while it is equal for all parameters and stacked workers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from simdist._src.base.errors import ProgramError

_CONVERSIONS = (Tensor.__int__, Tensor.__float__, Tensor.__bool__, Tensor.__index__, Tensor.item)


class StepCounter(Tensor):
    """A tensor that converts to a Python number if its elements are equal, as does what is computed from it alone."""

    @classmethod
    def __torch_function__(cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)]
        with torch._C.DisableTorchFunctionSubclass():
            if func in _CONVERSIONS:
                return func(_read_common_value(args[0]))
            result = func(*args, **(kwargs or {}))
            is_counter = type(result) is Tensor and all(isinstance(x, cls) or not x.ndim for x in tensors)
            return result.as_subclass(cls) if is_counter and result.shape in [x.shape for x in tensors] else result


def _read_common_value(x: Tensor) -> Tensor:
    values = x.flatten()
    if len(values) > 1 and (values != values[0]).any():
        raise ProgramError(
            f"stack.counter: got the values {values.unique().tolist()} where the optimizer reads one number, as when "
            "some parameters had no gradient in a step; expected a reduction such as counter.max(), or torch.where"
        )
    return values[0]
