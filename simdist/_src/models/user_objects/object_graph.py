"""The objects that user code can reach, and which of them are also referenced from elsewhere."""

from __future__ import annotations

import argparse
import gc
import logging
import sys
import threading
import types
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from simdist._src.models.module_adapter.hidden_state import is_opaque, iter_function_state
from simdist._src.models.rng import GENERATOR_TYPES, global_generators

_IMMUTABLE = (type(None), int, float, complex, str, bytes, np.generic, types.CodeType, torch.dtype, torch.device)
#: These lead to the whole interpreter, or change with the clock.
_UNSEARCHED = (types.ModuleType, types.FrameType, types.GeneratorType, threading.Thread, logging.Logger)
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
#: The class of functions under ``functools.cache`` and ``lru_cache``.
CACHED_FUNCTION = type(cache(len))
_CODE = (type, types.FunctionType, types.MethodType, CACHED_FUNCTION)
#: Libraries whose helper objects, such as configurations and hooks, are part of a module's state.
_MODEL_LIBRARIES = ("torch.nn.", "torch.ao.", "transformers.", "peft.")
#: Longer containers hold data, and are not searched.
_MAX_LENGTH = 10_000


class ObjectGraph:
    """Everything reachable from ``roots`` through attributes, items, closures, caches and referenced globals.

    Attributes:
        objects: The objects by ID, in breadth-first order.
        paths: A name for each object by ID, which is the same in every process that builds the same objects.
    """

    def __init__(self, roots: list[Any]) -> None:
        self.objects: dict[int, Any] = {id(roots): roots}
        self.paths = {id(roots): ""}
        self._root = id(roots)
        self._children: dict[int, list[int]] = {}
        excluded = {id(x) for x in global_generators()}
        queue = deque([roots])
        while queue:
            parent = queue.popleft()
            children = self._children[id(parent)] = []
            for label, child in iter_children(parent):
                if has_type(child, _IMMUTABLE + _UNSEARCHED) or id(child) in excluded:
                    continue
                children.append(id(child))
                if id(child) not in self.objects:
                    self.objects[id(child)] = child
                    self.paths[id(child)] = f"{self.paths[id(parent)]}{label}"
                    queue.append(child)

    def select(self, kind: Any) -> list[Any]:
        """Return the objects of a class, or of a tuple of classes."""
        return [x for x in self.objects.values() if has_type(x, kind)]

    def find_owned(self, owners: Iterable[Any] = ()) -> set[int]:
        """Return the IDs of the objects that make up all modules and, apart from their tensors, ``owners``."""
        modules = self._expand({id(x) for x in self.select(nn.Module)}, _is_state)
        starts = {id(x) for x in owners if not has_type(x, _CODE)} & self.objects.keys()
        return modules | self._expand(starts, lambda x: _is_state(x) and not has_type(x, Tensor))

    def find_private(self) -> set[int]:
        """Return the IDs of the objects that would be freed with the list of roots.

        As in Python's garbage collector, an object with more references than the graph accounts for is held from
        outside, and so is everything that it reaches. The caller must refer to the roots only through their list.
        """
        internal = Counter(id(child) for x in self.objects.values() for child in gc.get_referents(x))
        # Counting adds references of its own, whose number depends on the Python version.
        overhead = _count_references({0: object()}, 0)
        held = {key for key in self.objects if _count_references(self.objects, key) - overhead > internal[key]}
        return self.objects.keys() - self._expand(held - {self._root}, lambda x: True)

    def _expand(self, starts: set[int], follows: Callable[[Any], bool]) -> set[int]:
        found = set(starts)
        pending = list(starts)
        while pending:
            for key in self._children[pending.pop()]:
                if key not in found and follows(self.objects[key]):
                    found.add(key)
                    pending.append(key)
        return found


def has_type(x: Any, kind: Any) -> bool:
    """Like ``isinstance``, but without running the code of proxies and lazily imported objects."""
    return issubclass(type(x), kind)


def get_attributes(x: Any) -> dict[str, Any] | None:
    """Return the ``__dict__`` of an instance, or None if it has none."""
    with suppress(AttributeError, TypeError):
        attributes = object.__getattribute__(x, "__dict__")
        if has_type(attributes, dict):
            return attributes  # type: ignore[no-any-return] # checked above
    return None


def iter_children(x: Any) -> Iterator[tuple[str, Any]]:
    """Yield the objects that ``x`` refers to, each with the suffix that it adds to the path of ``x``."""
    if has_type(x, type):
        if x.__module__ == nn.utils.parametrize.__name__:  # a class for one module, whose properties refer to it
            yield from (("", child) for child in gc.get_referents(x))
        elif not is_opaque(x):
            members = ((key, member) for key, member in vars(x).items() if key != "_abc_impl")
            yield from ((f".{key}", member) for key, member in members if not key.startswith("__") or callable(member))
            yield from (("", base) for base in x.__bases__)
    elif has_type(x, types.FunctionType):
        yield from ((f".{name}", value) for name, value in iter_function_state("", x))
        # A library's decorator keeps the user's function in a cell.
        yield from (("", part) for part in (x.__closure__, x.__defaults__, x.__kwdefaults__, vars(x)))
    elif has_type(x, _CONTAINERS):
        yield from _iter_items(x)
    else:
        attributes = get_attributes(x)
        yield "", attributes
        yield "", type(x)
        others = (child for child in gc.get_referents(x) if child is not attributes and child is not type(x))
        yield from ((f"[{index}]", child) for index, child in enumerate(others))


def _iter_items(x: Any) -> Iterator[tuple[str, Any]]:
    base: Any = next(kind for kind in _CONTAINERS if has_type(x, kind))
    values = dict.values(x) if base is dict else base.__iter__(x)
    if base.__len__(x) > _MAX_LENGTH:
        first = next(iter(dict.values(x) if base is dict else base.__iter__(x)))
        if not has_type(first, (nn.Module, nn.Parameter)):
            return
    if base is not dict:
        yield from ((f"[{index}]", value) for index, value in enumerate(list(values)))
        return
    for index, (key, value) in enumerate(list(dict.items(x))):
        if type(key) is str:
            yield ("" if key in ("_modules", "_parameters", "_buffers") else f".{key}"), value
        else:
            yield f"[{index}]", value


def _is_state(x: Any) -> bool:
    """Return whether an attribute's value belongs to its holder, unlike code or a resource such as an open file."""
    if has_type(x, (*_CONTAINERS, *GENERATOR_TYPES, Tensor, np.ndarray, types.SimpleNamespace, argparse.Namespace)):
        return True
    return not is_opaque(type(x)) or str(type(x).__module__).startswith(_MODEL_LIBRARIES)


def _count_references(objects: dict[int, Any], key: int) -> int:
    count = sys.getrefcount(objects[key])
    if has_type(objects[key], Tensor) and objects[key]._use_count() > 1:
        return count - _count_native_references()
    return count


@cache
def _count_native_references() -> int:
    """Return the Python references that this version of PyTorch adds to a tensor that a view or a graph uses."""
    base = torch.empty(2, device="cpu")
    alone = sys.getrefcount(base)
    view = base[:1]
    added = sys.getrefcount(base) - alone
    del view
    return added
