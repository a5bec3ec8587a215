"""Step counters on which a user's optimizer can branch, although they have one element per parameter.

Any parameter of a module may lack a gradient, in a scenario or a real job, so ``Stack.counter`` is no scalar there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.base.settings import is_built_in
from simdist._src.training.optimizers.base import Rule, Stack
from simdist._src.worker.program import Worker
from simdist._src.worker.program.step_counter import StepCounter


def select_update(rule: Rule, stack: Stack) -> Callable[..., Awaitable[tuple[Tensor, Any]]]:
    """Return ``rule.update``, in which ``int(counter)`` and ``if counter % 3 == 0`` work as they do for a scalar."""
    return partial(_update_with_counters, rule) if stack.skips and not is_built_in(rule) else rule.update


async def _update_with_counters(
    rule: Rule, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
) -> tuple[Tensor, Any]:
    shape = (stack.count, *(1,) * len(stack.shape))

    def wrap(leaf: Tensor) -> Tensor:
        is_counter = leaf.dtype == torch.float64 and leaf.shape[-len(shape) :] == shape
        return leaf.as_subclass(StepCounter) if is_counter else leaf

    result = await rule.update(stack, x, grad, tree_map_only(Tensor, wrap, state), lr, worker)
    new, state = tree_map_only(StepCounter, lambda leaf: leaf.as_subclass(Tensor), result)
    return new, state
