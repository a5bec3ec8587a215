"""Discovery of user-owned random generators, so that draws from them can be detected.

The global RNGs are reseeded for each example (:mod:`simdist._src.models.rng`). A user-owned generator is not, so an
example would depend on which examples were loaded before it, and therefore on the number of workers.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from simdist._src.models.rng import GENERATOR_TYPES, generator_checksum

#: Packages that are not searched: they use the global RNGs, and their modules are large.
_SKIPPED_PACKAGES = frozenset({"torch", "numpy", "random", "builtins", "collections", "functools", "typing", "abc"})
#: Items searched per container. Lists of transforms are short, and the items of a list of examples are similar.
_MAX_ITEMS = 64
#: Maximum total number of objects searched.
_MAX_OBJECTS = 20_000


class UserGenerators:
    """The non-global random generators reachable from some objects through attributes, closures and global names.

    Args:
        roots: Objects to search, such as a dataset and its collate function.
    """

    def __init__(self, *roots: Any) -> None:
        self._generators = list(_find_generators(roots))

    def states(self) -> list[int]:
        """Return a snapshot of the generators' states that supports ``==``."""
        return list(map(generator_checksum, self._generators))


def _find_generators(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield every generator reachable from ``roots``, except the global ones."""
    # ``random.random`` and ``np.random.rand`` are bound methods of the global generators.
    seen = {id(obj) for obj in (random.random.__self__, np.random.mtrand._rand, torch.default_generator)}  # type: ignore[attr-defined] # missing from the stubs
    queue = deque(roots)
    kept: list[Any] = []  # keeps visited objects alive, so that their ids are not reused
    while queue and len(kept) < _MAX_OBJECTS:
        obj = queue.popleft()
        if id(obj) in seen:
            continue
        seen.add(id(obj))
        kept.append(obj)
        if isinstance(obj, GENERATOR_TYPES):
            yield obj
        else:
            queue.extend(_referents(obj))


def _referents(obj: Any) -> Iterator[Any]:
    """Yield the objects that ``obj`` contains or, for a function, refers to."""
    if isinstance(obj, dict):
        yield from islice(obj.values(), _MAX_ITEMS)
    elif isinstance(obj, (list, tuple, set, frozenset, deque)):
        yield from islice(obj, _MAX_ITEMS)
    elif isinstance(obj, FunctionType):
        yield from _function_referents(obj)
    elif isinstance(obj, MethodType):
        yield from (obj.__self__, obj.__func__)
    elif isinstance(obj, partial):
        yield from (obj.func, obj.args, obj.keywords)
    elif isinstance(obj, (staticmethod, classmethod)):
        yield obj.__func__
    elif isinstance(obj, property):
        yield obj.fget
    elif isinstance(obj, type):
        if not _is_skipped(obj.__module__):
            yield from (*vars(obj).values(), *obj.__bases__)
    elif not isinstance(obj, (ModuleType, torch.Tensor, np.ndarray, str, bytes, int, float, type(None))):
        yield type(obj)
        yield from (_read_stored(obj, "__dict__") or {}).values()
        for owner in type(obj).__mro__:
            slots = vars(owner).get("__slots__", ())
            yield from (_read_stored(obj, name) for name in ([slots] if isinstance(slots, str) else slots))


def _read_stored(obj: Any, name: str) -> Any:
    """Return an attribute or None, without calling ``__getattr__``, which may raise anything."""
    try:
        return object.__getattribute__(obj, name)
    except AttributeError:
        return None


def _function_referents(function: FunctionType) -> Iterator[Any]:
    """Yield a function's closure values, defaults, and the globals and module attributes that its code refers to."""
    if _is_skipped(function.__module__):
        return
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # empty cell
            continue
    yield from (function.__defaults__, function.__kwdefaults__)
    names = set(iter_code_names(function.__code__))
    for name in names:
        value = function.__globals__.get(name)
        if isinstance(value, ModuleType) and not _is_skipped(value.__name__):
            yield from (vars(value)[inner] for inner in names if inner in vars(value))
        else:
            yield value


def iter_code_names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that a function, or one defined inside it, refers to."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from iter_code_names(constant)


def _is_skipped(module: str | None) -> bool:
    return module is not None and module.partition(".")[0] in _SKIPPED_PACKAGES
