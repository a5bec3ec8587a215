"""Counter of the operators of a torch optimizer while it runs, since most cannot step on meta tensors."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from simdist._src.worker.counting.operation import make_operation
from simdist._src.worker.counting.operator_work import count_elementwise_flops, count_matrix_work, count_selection
from simdist._src.worker.counting.work import Work, merge_work
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode

#: Updates in place, which a plan can skip.
_WITHOUT_META_KERNEL = (torch.ops.aten._fused_sgd_, torch.ops.aten._fused_adagrad_)


class OptimizerFlopCounter(EagerDispatchMode):
    """Context manager that accumulates the work of torch ops in ``costs``, without the traffic of elementwise ones.

    Args:
        shape: count elementwise ops only on tensors of this shape. None counts all tensors except scalars, which are
            step counters and learning rates.
    """

    def __init__(self, shape: tuple[int, ...] | None = None) -> None:
        super().__init__()
        self.shape = shape
        self.costs: list[Work] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        out = None if func.overloadpacket in _WITHOUT_META_KERNEL and args[0][0].is_meta else func(*args, **kwargs)
        op = make_operation(func, args, kwargs, out)
        work = count_matrix_work(func, op) or count_selection(func, op)
        work = work or Work(count_elementwise_flops(func, op, self._size))
        if work.flops:
            self.costs = merge_work([*self.costs, work])
        return out

    def _size(self, x: Tensor) -> int:
        counts = x.ndim > 0 if self.shape is None else x.shape == self.shape
        return x.numel() if counts else 0
