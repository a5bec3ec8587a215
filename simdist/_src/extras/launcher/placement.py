"""Where each tensor of a CUDA script would live: in host memory or on the GPU.

All tensors are on the CPU, so their place is a mark. It is an attribute of the storage, and therefore follows views,
``detach`` and ``x.data = y`` by itself. A storage without a mark is in host memory, as is every tensor of a script that
never names CUDA. Factories and moves choose the place of their results with :func:`allocating_in`, and
:func:`mark_results` derives that of every other operator's from its inputs.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import cache
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch._C import _functorch

_MARK = "_simdist_place"
_PLAIN_TYPES = (Tensor, torch.nn.Parameter)


class Place(Enum):
    """A kind of memory."""

    HOST = "host"
    PINNED = "pinned"
    GPU = "gpu"
    #: Allocated by C++ code without an input, such as a bucket of DDP or the zeros in a gradient formula. It counts as
    #: GPU memory until an operator combines it with a tensor whose place is known.
    UNDECIDED = "undecided"

    @property
    def is_gpu(self) -> bool:
        """Whether this counts as GPU memory."""
        return self is Place.GPU or self is Place.UNDECIDED


class _ThreadState(threading.local):
    target: Place | None = None


_state = _ThreadState()


def get_mark(storage: UntypedStorage) -> Place | None:
    """Return the place of ``storage``, or None if nothing has set it."""
    return getattr(storage, _MARK, None)


def is_on_gpu(storage: UntypedStorage) -> bool:
    """Return whether ``storage`` counts as GPU memory."""
    return (get_mark(storage) or Place.HOST).is_gpu


def set_mark(storage: UntypedStorage, place: Place) -> None:
    """Set the place of all tensors in ``storage``."""
    setattr(storage, _MARK, place)


def get_place(x: Tensor) -> Place:
    """Return the place of ``x``. That of a wrapper, such as a DTensor, is the place of its local tensor."""
    storages = list_storages((x,))
    return getattr(storages[0], _MARK, Place.HOST) if storages else Place.HOST


def set_place(x: Tensor, place: Place) -> Tensor:
    """Set the place of ``x`` and its views, and return it."""
    for storage in list_storages((x,)):
        set_mark(storage, place)
    return x


@contextmanager
def allocating_in(place: Place) -> Iterator[None]:
    """Put the new tensors of the calling thread's operators in ``place``, whatever their inputs are."""
    previous = _state.target
    _state.target = place
    try:
        yield
    finally:
        _state.target = previous


def mark_results(op: Any, args: Iterable[Any], kwargs: dict[str, Any], out: Any) -> None:
    """Mark the storages that an operator has allocated.

    They are on the GPU if any input is. CUDA accepts host tensors beside those only as scalars, indices and lengths.
    """
    if _only_views(op):
        return
    inputs = list_storages((*args, *kwargs.values()))
    places = [getattr(storage, _MARK, Place.HOST) for storage in inputs]
    undecided = places.count(Place.UNDECIDED)
    if Place.GPU in places:
        derived = Place.GPU
    elif undecided < len(places):
        derived = Place.HOST
    else:
        derived = Place.UNDECIDED
    if undecided and _state.target is None:
        for storage, place in zip(inputs, places, strict=True):
            if place is Place.UNDECIDED:
                set_mark(storage, derived)
    for storage in list_storages((out,)):
        if storage not in inputs:
            set_mark(storage, _state.target or derived)


def list_storages(values: Iterable[Any]) -> list[UntypedStorage]:
    """Return the storages that hold the elements of the tensors in ``values`` and in its nested lists."""
    storages = []
    for value in values:
        if type(value) in _PLAIN_TYPES and torch._C._has_storage(value):
            storages.append(_get_storage(value))
        elif isinstance(value, Tensor):
            storages += _list_inner_storages(value)
        elif isinstance(value, (list, tuple)):
            storages += list_storages(value)
    return storages


def _get_storage(x: Tensor) -> UntypedStorage:
    try:
        return x.untyped_storage()
    except NotImplementedError:  # within torch.func's transforms
        return _get_storage(_functorch.get_unwrapped(x))


def _list_inner_storages(x: Tensor) -> list[UntypedStorage]:
    """Return the storages of a subclass, a batched tensor or a sparse tensor."""
    if flatten := getattr(x, "__tensor_flatten__", None):
        return list_storages(getattr(x, name) for name in flatten()[0])
    if _functorch.is_functorch_wrapped_tensor(x):
        return list_storages((_functorch.get_unwrapped(x),))
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        if torch._C._has_storage(x):
            return [x.untyped_storage()]
        if x.is_sparse:
            return [x._values().untyped_storage()]
        return [] if x.is_mkldnn else [x.values().untyped_storage()]


@cache
def _only_views(op: Any) -> bool:
    """Return whether an operator never allocates. A composite one, such as ``reshape``, may."""
    if not getattr(op, "is_view", False) or not torch._C._dispatch_has_kernel(op.name()):
        return False
    return not op.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeImplicitAutograd)
