"""Use of a user's module without changing it.

A task does not copy the module: a loss or a hook may refer to it through a global or a closure, and some modules cannot
be copied. Instead, the objects that the user also holds have two states. The task's state has its own storages, and
replaces the user's while the task is in use. A newly built module has no other holder, and is neither copied nor saved.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from simdist._src.models.callables import call_user_function, resolve_callable
from simdist._src.models.user_objects.object_graph import ObjectGraph, has_type
from simdist._src.models.user_objects.object_state import (
    LARGE_BYTES,
    ObjectState,
    copy_bytes,
    group_by_storage,
    is_dense,
    select_state,
    undo_changes,
)
from simdist._src.worker.program.mapped_tensors import is_mapped


class _Active(threading.local):
    loan: Loan | None = None


_active = _Active()


class Loan:
    """The user's objects that one task uses. At most one loan is active in a thread, so tasks can share a module."""

    def __init__(self) -> None:
        self._objects: list[Any] = []
        #: The user's state while the loan is active, and otherwise the task's.
        self._other = ObjectState([])
        #: The objects that only the task holds, by ID, until :meth:`borrow`.
        self._private: dict[int, Any] = {}
        self._undo = ExitStack()
        self._is_active = False

    def activate(self) -> None:
        """Give the objects the task's state, until another loan is activated or :func:`return_objects` is called."""
        if not self._is_active and self._objects:  # a streamed pass calls this from its own thread
            return_objects()
            self._replace_state(self._other)

    def includes(self, objects: list[Any]) -> bool:
        """Return whether any of ``objects`` is the user's."""
        return not set(map(id, objects)).isdisjoint(map(id, self._objects))

    def _replace_state(self, state: ObjectState) -> None:
        self._other = ObjectState(self._objects)
        _active.loan = self
        self._is_active = True
        state.restore()

    def call(self, path: str, what: str) -> Any:
        """Call a user's function as :func:`call_user_function` does, and undo its changes in :meth:`borrow`.

        A model function may replace the head of a global backbone or add adapters to it, and a dataset function may
        draw from a global generator. The next call must find them as this one did.
        """
        with undo_changes(resolve_callable(path, what), self._undo):
            return call_user_function(path, what)

    def build_module(self, path: str) -> Any:
        """Return the result of the model function at ``path``, and note which parts of it are new."""
        result = [self.call(path, "model")]
        graph = ObjectGraph(result)
        private = graph.find_private()
        shared = (x for x in graph.select(nn.Parameter) if id(x) not in private and is_dense(x))
        if sum(x.nbytes for x in shared) >= LARGE_BYTES:
            gc.collect()  # garbage that the function left may still refer to a new module
            private = graph.find_private()
        self._private = {key: graph.objects[key] for key in private}
        return result[0]

    def borrow(self, *roots: Any) -> None:
        """Activate the loan for the module and the other objects that the task will call, such as the loss."""
        graph = ObjectGraph(list(roots))
        state = select_state(graph, roots)
        self._objects = [x for x in state if id(x) not in self._private]
        self._replace_state(ObjectState([]))
        selected = {id(x) for x in state}
        for tensors in group_by_storage(graph.select(Tensor)):
            if any(id(x) in selected for x in tensors):
                self._separate_storage(tensors)
        for x in (x for x in self._objects if has_type(x, Tensor) and x.is_leaf):
            x.grad = None
            if has_type(x, nn.Parameter) and not (is_dense(x) or is_lazy(x)):
                x.data = x.data.clone()
        self._private = {}
        return_objects()
        self._undo.close()
        self.activate()

    def _separate_storage(self, tensors: list[Tensor]) -> None:
        """Move tensors that share a storage to a copy of it, unless nothing else can use that storage."""
        storage = tensors[0].untyped_storage()
        # The storage's Python object is a user too.
        is_own = storage.resizable() or is_mapped(tensors[0])
        is_exclusive = is_own and torch._C._storage_Use_Count(storage._cdata) <= len(tensors) + 1
        if is_exclusive and all(id(x) in self._private for x in tensors):
            return
        copied = copy_bytes(storage).untyped_storage()
        for x in tensors:
            with torch.inference_mode(x.is_inference()):
                empty = torch.empty(0, dtype=x.dtype, device=x.device)
                x.data = empty.set_(copied, x.storage_offset(), x.shape, x.stride())


@contextmanager
def open_loan() -> Iterator[Loan]:
    """Yield the loan of a task that is built in this context. The user's objects have their own state afterwards."""
    return_objects()
    loan = Loan()
    with loan._undo:
        try:
            yield loan
        finally:
            return_objects()


def return_objects() -> None:
    """Give the objects of the active loan the user's state. The task activates it again if it needs them."""
    if (loan := _active.loan) is None:
        return
    task_state = ObjectState(loan._objects)
    loan._other.restore()
    _active.loan = None
    loan._is_active = False
    loan._other = task_state
