"""Capturing and restoring the state of objects in place, so that all references to them stay valid."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from operator import is_
from types import CellType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from simdist._src.models.module_adapter.param_swap import bitwise_equal
from simdist._src.models.rng import GENERATOR_TYPES, capture_generator
from simdist._src.models.user_objects.object_graph import ObjectGraph, has_type, iter_children

#: Storages from this size are copied lazily. Outside a module, tensors and arrays of this size count as data.
LARGE_BYTES = 2**20

Restore = Callable[[], object]


class ObjectState:
    """The attributes, items and storages that some objects refer to. Tensor values are not copied."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._steps = [step for x in objects if (step := _capture(x)) is not None]

    def restore(self) -> None:
        try:
            for step in self._steps:
                step()
        except KeyboardInterrupt:
            self.restore()
            raise


class Backup:
    """The state of some objects, including the values of the tensors among them."""

    def __init__(self, objects: list[Any]) -> None:
        self._state = ObjectState(objects)
        gradients = [x.grad for x in objects if has_type(x, Tensor) and x.is_leaf]
        storages = [group[0].untyped_storage() for group in group_by_storage([*objects, *gradients])]
        self._values = [(view_bytes(storage), copy_bytes(storage)) for storage in storages]

    def drop_unchanged_values(self) -> None:
        """Free the copies of the tensors that still have their values."""
        self._values = [(now, saved) for now, saved in self._values if not bitwise_equal(now, saved)]

    def restore(self) -> None:
        self.drop_unchanged_values()
        for now, saved in self._values:
            now.copy_(saved)
        self._state.restore()


@contextmanager
def undo_changes(code: Any, undo: ExitStack) -> Iterator[None]:
    """Let ``undo`` revert this context's changes to ``code``, and to the modules and generators that it reaches."""
    graph = ObjectGraph([code])
    owned = graph.find_owned([code])
    backup = Backup([x for key, x in graph.objects.items() if key in owned or has_type(x, GENERATOR_TYPES)])
    others = [x for key, x in graph.objects.items() if key not in owned]
    before = _list_references(others)
    try:
        yield
    finally:
        # Code that fills a cache or sets a global may never repeat its changes, so they must stay.
        if _list_references(others).keys() == before.keys():
            backup.drop_unchanged_values()
            undo.callback(backup.restore)


def _list_references(objects: list[Any]) -> dict[tuple[int, int], Any]:
    """Return each object's children, keyed by ``(id(parent), id(child))``. Holding them prevents reuse of the IDs."""
    return {(id(x), id(child)): child for x in objects for _, child in iter_children(x)}


def select_state(graph: ObjectGraph, owners: Iterable[Any] = ()) -> list[Any]:
    """Return the state of a graph's modules and of ``owners``, and its other generators and small tensors and arrays.

    Other objects, such as a global list that a hook appends to, are left to the user's code.
    """
    owned = graph.find_owned(owners)
    return [x for key, x in graph.objects.items() if key in owned or _is_loose_state(x)]


def _is_loose_state(x: Any) -> bool:
    if is_dense(x):
        return has_type(x, nn.Parameter) or x.untyped_storage().nbytes() < LARGE_BYTES
    return has_type(x, (np.ndarray, *GENERATOR_TYPES))


def is_dense(x: Any) -> bool:
    """Return whether ``x`` is a tensor whose values are in an ordinary storage."""
    if not has_type(x, Tensor) or is_lazy(x) or type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    return x.layout == torch.strided and not (x.is_meta or x.is_quantized or x.is_nested)


def group_by_storage(objects: Iterable[Any]) -> list[list[Tensor]]:
    """Return the dense tensors among ``objects``, with those that share a storage in one list."""
    groups: dict[int, list[Tensor]] = {}
    for x in filter(is_dense, objects):
        groups.setdefault(x.untyped_storage()._cdata, []).append(x)
    return list(groups.values())


def view_bytes(storage: torch.UntypedStorage) -> Tensor:
    """Return a uint8 vector that covers ``storage``."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def copy_bytes(storage: torch.UntypedStorage) -> Tensor:
    """Return a copy of ``storage`` as a uint8 vector. If possible, a large one takes no memory until either changes."""
    values = view_bytes(storage)
    # A storage that NumPy or a mapped file also uses is not resizable.
    if values.is_cpu and values.nbytes >= LARGE_BYTES and storage.resizable():
        with suppress(RuntimeError):  # shared memory
            return torch._lazy_clone(values)
    return values.clone()


def _capture(x: Any) -> Restore | None:
    """Return a function that restores ``x``. Its ``__dict__`` and its items are separate objects of the graph."""
    if has_type(x, Tensor):
        return _capture_tensor(x)
    if has_type(x, nn.Module):
        return partial(_set_class, x, type(x))
    if has_type(x, dict):
        return _capture_dict(x)
    if has_type(x, (list, deque, set)):
        return partial(_set_items, x, list(x))
    if has_type(x, CellType):
        with suppress(ValueError):  # empty
            return partial(setattr, x, "cell_contents", x.cell_contents)
    if has_type(x, np.ndarray):
        return partial(_set_array, x, x.copy()) if x.flags.writeable and x.nbytes < LARGE_BYTES else None
    return capture_generator(x) if has_type(x, GENERATOR_TYPES) else None


def _capture_tensor(x: Tensor) -> Restore:
    kind = type(x)
    data = x.data if is_dense(x) or has_type(x, nn.Parameter) else None
    requires_grad = x.requires_grad
    grad = x.grad if x.is_leaf else None

    def restore() -> None:
        if x.is_leaf:
            x.grad = None
        if data is not None:
            x.data = data
        _set_class(x, kind)
        if x.is_leaf and x.requires_grad != requires_grad:
            x.requires_grad = requires_grad
        if grad is not None:
            x.grad = grad

    return restore


def _set_class(x: Any, kind: type) -> None:
    # Parametrizations and lazy initialization replace an object's class.
    if type(x) is not kind:
        x.__class__ = kind


def _capture_dict(x: dict[Any, Any]) -> Restore:
    # Subclasses may forbid changes.
    base: Any = OrderedDict if has_type(x, OrderedDict) else dict
    keys = list(base.keys(x))
    values = list(base.values(x))

    def restore() -> None:
        if not (_are_identical(keys, list(base.keys(x))) and _are_identical(values, list(base.values(x)))):
            base.clear(x)
            for key, value in zip(keys, values, strict=True):
                base.__setitem__(x, key, value)

    return restore


def _set_items(x: Any, items: list[Any]) -> None:
    if not _are_identical(items, list(x)):
        x.clear()
        (x.update if has_type(x, set) else x.extend)(items)


def _set_array(x: np.ndarray[Any, Any], values: np.ndarray[Any, Any]) -> None:
    if x.shape == values.shape and x.flags.writeable and x.tobytes() != values.tobytes():
        x[...] = values


def _are_identical(one: list[Any], other: list[Any]) -> bool:
    """Return whether two lists hold the same objects in the same order."""
    return len(one) == len(other) and all(map(is_, one, other, strict=True))
