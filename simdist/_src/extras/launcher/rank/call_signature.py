"""Descriptions of everything on which the operators of a module's call may depend."""

from __future__ import annotations

import dis
import inspect
import logging
from collections import deque
from collections.abc import Hashable
from enum import Enum
from functools import cache
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed._composable.contract import REGISTRY_KEY, STATE_KEY
from torch.distributed.fsdp import FullyShardedDataParallel

from simdist._src.extras.launcher.shapes.placeholders import get_value

_SCALARS = (type(None), bool, int, float, str, bytes, Enum, range, np.generic, torch.dtype, torch.device)
#: torch's own attributes of a module, including the state of FSDP2, which only its hooks use.
_MODULE_INTERNALS = {*vars(nn.Module()), STATE_KEY, REGISTRY_KEY} - {"training", "_parameters", "_buffers"}
#: Modules with state in C++ that their ``forward`` changes.
_STATEFUL_MODULES = (nn.parallel.DistributedDataParallel, FullyShardedDataParallel, torch.jit.ScriptModule)
#: A tensor with at most this many elements may be a counter or a size, so its values are part of the signature.
_MAX_SETTING_ELEMENTS = 4
#: Beyond this many items, describing a call is no faster than running it.
_MAX_ITEMS = 100_000


class NotRepeatableError(Exception):
    """A module's call cannot be replayed. Those of its submodules may be."""


class Signature:
    """A flat description of nested values.

    Attributes:
        items: Scalars, the layouts of tensors, and the types and lengths of containers.
        tensors: The distinct tensors, in order.
        opaque: The objects that are described only by their identity, such as modules and classes.
    """

    def __init__(self) -> None:
        self.items: list[Hashable] = []
        self.tensors: list[Tensor] = []
        self.opaque: list[object] = []
        #: The number of each object, and the object itself so that its ID is not reused.
        self._seen: dict[int, tuple[int, object]] = {}

    def add(self, root: object) -> None:
        """Describe a value and all that it contains; raise NotRepeatableError if that is not possible."""
        try:
            self._add_all([root])
        except Exception as error:  # such as from a dead proxy or a nested tensor
            raise NotRepeatableError from error

    def _add_all(self, pending: list[Any]) -> None:
        while pending:
            value = pending.pop()
            if isinstance(value, _SCALARS):
                self.items.append(value)
            elif id(value) in self._seen:
                self.items.append(("again", self._seen[id(value)][0]))
            else:
                self._seen[id(value)] = len(self._seen), value
                pending += self._add_object(value)
                if len(self.items) + len(pending) > _MAX_ITEMS:
                    raise NotRepeatableError

    def _add_object(self, value: Any) -> list[Any]:
        """Describe an object without its contents, and return those."""
        contents: list[Any] = []
        if isinstance(value, Tensor):
            self.tensors.append(value)
            self.items.append(_describe_tensor(value))
        elif isinstance(value, np.ndarray):
            contents = [value.shape, value.tolist() if value.size <= _MAX_SETTING_ELEMENTS else None]
        elif isinstance(value, dict):
            contents = [*value.keys(), *value.values()]
        elif isinstance(value, list | tuple | set | frozenset | deque):
            contents = list(value)
        elif inspect.isroutine(value):  # a closure may be new in every step
            self.items.append(getattr(value, "__qualname__", ""))
        elif isinstance(value, nn.Module | type | ModuleType | logging.Logger) or not hasattr(value, "__dict__"):
            self.opaque.append(value)
            self.items.append(id(value))
        else:
            contents = [vars(value)]
        kind: Any = type(value)
        self.items.append((kind, len(contents)))
        return contents


def _describe_tensor(x: Tensor) -> Hashable:
    if type(x) not in (Tensor, nn.Parameter) or x.is_inference() or x.is_meta:  # a DTensor may communicate
        raise NotRepeatableError
    is_setting = x.numel() <= _MAX_SETTING_ELEMENTS and get_value(x) is None
    return x.shape, x.stride(), x.dtype, x.requires_grad, repr(x.tolist()) if is_setting else None


def describe_call(module: nn.Module, args: Any, kwargs: Any) -> Signature:
    """Describe a call's arguments, the attributes of all submodules, and the variables that their code names.

    Raises:
        NotRepeatableError: If a submodule has hooks, which must run in every step, or a value cannot be described.
    """
    parts = list(module.modules())
    for part in parts:
        hooks = part._forward_hooks or part._forward_pre_hooks or part._backward_hooks or part._backward_pre_hooks
        if (hooks and part is not module) or isinstance(part, _STATEFUL_MODULES):
            raise NotRepeatableError
    signature = Signature()
    signature.add([args, kwargs, torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu")])
    signature.add(torch._C._get_fp32_precision_getter("cuda", "matmul"))
    signature.add([value for part in parts for name, value in vars(part).items() if name not in _MODULE_INTERNALS])
    for kind in dict.fromkeys(map(type, parts)):
        signature.add([scope.get(name) for scope, name in _list_globals(kind)])
    return signature


@cache
def _list_globals(kind: type) -> list[tuple[dict[str, Any], str]]:
    """Return the global variables that a module's ``forward`` may read, such as the number of the step."""
    forward = inspect.unwrap(inspect.getattr_static(kind, "forward"))
    if not inspect.isfunction(forward):
        return []
    names = (instruction.argval for instruction in dis.get_instructions(forward) if instruction.opname == "LOAD_GLOBAL")
    return [(forward.__globals__, name) for name in dict.fromkeys(names)]
