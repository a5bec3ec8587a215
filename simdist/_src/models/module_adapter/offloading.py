"""Construction of a large module whose initial parameters go to temporary files, one layer at a time.

The constructor runs unchanged, so it draws the same random numbers. ``from_pretrained`` reads one tensor at a time.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from itertools import pairwise
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook as register_submodule_hook
from torch.nn.modules.module import register_module_parameter_registration_hook

from simdist._src.base.errors import InputError
from simdist._src.base.machine.allocator import lower_allocator_thresholds
from simdist._src.base.user_frames import LOCATION_PREFIX, describe_error
from simdist._src.models.module_adapter.checks import move_and_cast
from simdist._src.models.module_adapter.model_store import ModelStore
from simdist._src.models.paging import make_placeholder
from simdist._src.models.user_objects.object_graph import ObjectGraph
from simdist._src.models.user_objects.object_state import is_dense
from simdist._src.models.workload import Task
from simdist._src.worker.program.mapped_tensors import MIN_MAPPED_BYTES, is_mapped, keep_releasing_pages, map_to_file
from simdist._src.worker.program.objective import Params

#: Keeps transformers' threads from reading all weights ahead.
_SEQUENTIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"


class _Construction:
    """Watches the parameters that modules register, and maps them to files once they exceed ``min_bytes`` in all."""

    def __init__(self, min_bytes: int, store: ModelStore | None) -> None:
        self.min_bytes = min_bytes
        self.store = store
        self.is_offloaded = False
        self._in_memory: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._mapped_bytes = 0

    def register(self, module: nn.Module, name: str, member: Any) -> None:
        for param in member.parameters() if isinstance(member, nn.Module) else [member]:
            if type(param) is nn.Parameter and is_dense(param) and param.is_cpu and param.nbytes >= MIN_MAPPED_BYTES:
                self._in_memory[id(param)] = param
        params = [param for param in self._in_memory.values() if not is_mapped(param)]
        if self._mapped_bytes + sum(param.nbytes for param in params) < self.min_bytes:
            return
        for param in params:
            # The constructor may still write through another tensor. The storage's Python object is a user too.
            if torch._C._storage_Use_Count(param.untyped_storage()._cdata) <= 2:
                param.data = map_to_file(param.data)
                self._mapped_bytes += param.nbytes
                del self._in_memory[id(param)]


_construction: ContextVar[_Construction | None] = ContextVar("construction", default=None)


def build_offloaded(build: Callable[[], Task], min_bytes: int, store: ModelStore | None = None) -> Task:
    """Return ``build()``, in which :func:`prepare_module` offloads a module of at least ``min_bytes``.

    If the offloaded module fails its trial passes, it is built again in memory, and the task records the reason.

    Args:
        store: Where :func:`build_once` shares a model with the other processes of the run.
    """
    construction = _Construction(min_bytes, store)
    token = _construction.set(construction)
    try:
        with ExitStack() as context:
            context.enter_context(register_module_parameter_registration_hook(construction.register))
            context.enter_context(register_submodule_hook(construction.register))
            context.enter_context(keep_releasing_pages())
            context.callback(lower_allocator_thresholds())
            if _SEQUENTIAL_LOADING not in os.environ:
                os.environ[_SEQUENTIAL_LOADING] = "1"
                context.callback(os.environ.pop, _SEQUENTIAL_LOADING)
            return build()
    except Exception as error:  # user code may raise anything; an error that is its own recurs below
        if not construction.is_offloaded:
            raise
        reason = _describe_failure(error)
    finally:
        _construction.reset(token)
    task = build()
    task.streaming_obstacle = f"a streamed trial pass failed: {reason}"
    return task


def _describe_failure(error: BaseException) -> str:
    """Return one line with the exception's type and message, and its place in the user's code."""
    message, _, location = describe_error(error.__cause__ or error).partition(LOCATION_PREFIX)
    return " at ".join(text.strip().partition("\n")[0] for text in (message, location) if text)


def build_once[T](
    key: str, build: Callable[[], tuple[T, Params | None]], before_load: Callable[[], object]
) -> tuple[T, Params | None]:
    """Return ``build()``, which ends with :func:`prepare_module`. See :meth:`.ModelStore.load_or_build`."""
    construction = _construction.get()
    if construction is None or (store := construction.store) is None:
        return build()
    construction.store = None  # a further model would be another one
    model, values = store.load_or_build(key, build, before_load)
    construction.is_offloaded = values is not None
    return model, values


def prepare_module(
    module: nn.Module, dtype: torch.dtype, device: torch.device, move: Callable[..., nn.Module] = move_and_cast
) -> tuple[nn.Module, Params | None]:
    """Return ``move(module, dtype, device)``, and its parameters' values if they were offloaded.

    Offloaded values are on the CPU, and the module has placeholders instead.
    """
    construction = _construction.get()
    params = dict(module.named_parameters())
    if construction is None or sum(x.numel() for x in params.values()) * dtype.itemsize < construction.min_bytes:
        return move(module, dtype, device), None
    construction.is_offloaded = True
    _reject_aliases(module, params)
    values = {}
    for name, param in params.items():
        values[name] = map_to_file(param.data.to("cpu", dtype))
        param.data = param.new_empty(0)
    module = move(module, dtype, device)
    for name, param in module.named_parameters():
        param.data = make_placeholder(values[name].shape, dtype, param.device)
    return module, values


def _reject_aliases(module: nn.Module, params: dict[str, nn.Parameter]) -> None:
    """Raise InputError if the module has another way to a parameter's memory, which paging would leave behind."""
    for name, param in params.items():
        if type(param) is not nn.Parameter or not is_dense(param):
            raise InputError(f"the parameter {name!r} is not a plain, dense nn.Parameter")
    names = {id(param): name for name, param in params.items()}
    tensors = [x for x in ObjectGraph([module]).select(Tensor) if is_dense(x) and x.numel() and not x.is_meta]
    for one, other in pairwise(sorted(tensors, key=Tensor.data_ptr)):
        aliased = names.get(id(one), names.get(id(other)))
        if aliased is not None and other.data_ptr() < one.data_ptr() + one.nbytes:
            raise InputError(f"the module keeps a view of its parameter {aliased!r}")
