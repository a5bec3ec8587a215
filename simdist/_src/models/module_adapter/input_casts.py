"""The cast of every FSDP unit's floating-point inputs to the compute dtype, as by FSDP2's ``cast_forward_inputs``."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields, is_dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn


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
        return None if self.dtype is None else self._cast((args, kwargs))

    def _cast(self, value: Any) -> Any:
        """Return ``value`` with its tensors cast. A container without any to cast stays the caller's own object."""
        if isinstance(value, Tensor):
            return value.to(self.dtype) if value.is_floating_point() else value
        if is_dataclass(value) and not isinstance(value, type):
            keys = [field.name for field in fields(value) if field.init]
            items = [getattr(value, key) for key in keys]
            cast = self._cast(items)
            return value if cast is items else replace(value, **dict(zip(keys, cast, strict=True)))
        if not isinstance(value, tuple | list | dict):
            return value
        items = list(value.values() if isinstance(value, dict) else value)
        cast = [*map(self._cast, items)]
        if all(map(operator.is_, cast, items, strict=True)):
            return value
        if isinstance(value, dict):
            return dict(zip(value, cast, strict=True))
        return getattr(value, "_make", type(value))(cast)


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
