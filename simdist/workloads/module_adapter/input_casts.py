"""The cast of every FSDP unit's floating-point inputs to the compute dtype, as by FSDP2's ``cast_forward_inputs``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.utils import _apply_to_tensors


class InputCast:
    """A forward pre-hook that casts the floating-point arguments to ``dtype``, unless that is None.

    A hook, unlike a context around the pass, also covers the recomputation of a checkpointed unit.
    """

    def __init__(self, dtype: torch.dtype | None = None) -> None:
        self.dtype = dtype

    def register(self, module: nn.Module, units: Iterable[str]) -> ExitStack:
        """Add the hook to the named submodules, and return a context that removes it."""
        handles = ExitStack()
        for name in units:
            unit = module.get_submodule(name)
            handles.enter_context(unit.register_forward_pre_hook(self, prepend=True, with_kwargs=True))
        return handles

    def __call__(self, unit: nn.Module, args: Any, kwargs: Any) -> Any:
        has_cast = False

        def cast(x: Tensor) -> Tensor:
            nonlocal has_cast
            if x.dtype == self.dtype or not x.is_floating_point():
                return x
            has_cast = True
            return x.to(self.dtype)

        inputs = None if self.dtype is None else _apply_to_tensors(cast, (args, kwargs))
        # The result has copies of the containers, in which the caller would not see what the unit adds.
        return inputs if has_cast else None


@contextmanager
def cast_meta_module(module: nn.Module, units: Iterable[str], dtype: torch.dtype) -> Iterator[None]:
    """Temporarily cast a module's parameters and the inputs of its ``units``, and restore its gradients on exit.

    The module is modified in place because closures attached to it may refer to the original instead of a copy.
    """
    before = [(x, x.data, x.grad) for x in module.parameters()]
    is_mixed = any(x.dtype != dtype for x, _, _ in before)
    for x, _, _ in before:
        x.data, x.grad = x.data.to(dtype), None
    try:
        with InputCast(dtype).register(module, units if is_mixed else ()):
            yield
    finally:
        for x, data, grad in before:
            x.grad = None
            x.data, x.grad = data, grad
