"""Random generators of users' own: found where their code can reach them, to notice when one draws.

What is drawn from the global generators is keyed (:mod:`simdist.workloads.rng`). A generator of one's own goes on
from wherever it was, so that an example depends on who asked for which ones before: on the number of workers.
"""

from __future__ import annotations

import pickle
import random
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, np.random.BitGenerator, random.Random)
#: packages whose code draws from the global generators, and whose modules are large
_KNOWN = frozenset({"torch", "numpy", "random", "builtins", "collections", "functools", "typing", "abc"})
#: values of a container that are looked at: lists of transforms are short, and lists of examples alike
_FIRST = 64
#: objects that are looked at in all
_MOST = 20_000


class OwnGenerators:
    """The generators that some objects reach: by attributes, and by the names that their functions use.

    Args:
        roots: a dataset, its collation.
    """

    def __init__(self, *roots: Any) -> None:
        self._found = list(_reached(roots))

    def states(self) -> list[bytes]:
        """Return where they are, as something that compares."""
        return [pickle.dumps(_state(one)) for one in self._found]


def _state(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.BitGenerator):
        return generator.state
    if isinstance(generator, random.SystemRandom):
        return None  # has no state, and never gives a number twice
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def _reached(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield every generator that can be reached, but the global ones."""
    # ``random.random`` and ``np.random.rand`` are methods of these
    seen = {id(one) for one in (random.random.__self__, np.random.mtrand._rand, torch.default_generator)}  # type: ignore[attr-defined]  # no names in the stubs
    waiting = deque(roots)
    kept: list[Any] = []  # ids are only theirs for as long as they live
    while waiting and len(kept) < _MOST:
        one = waiting.popleft()
        if id(one) in seen:
            continue
        seen.add(id(one))
        kept.append(one)
        if isinstance(one, _GENERATORS):
            yield one
        else:
            waiting.extend(_inside(one))


def _inside(one: Any) -> Iterator[Any]:
    """Yield what an object holds or, as a function, uses."""
    if isinstance(one, dict):
        yield from islice(one.values(), _FIRST)
    elif isinstance(one, (list, tuple, set, frozenset, deque)):
        yield from islice(one, _FIRST)
    elif isinstance(one, FunctionType):
        yield from _used(one)
    elif isinstance(one, MethodType):
        yield from (one.__self__, one.__func__)
    elif isinstance(one, partial):
        yield from (one.func, one.args, one.keywords)
    elif isinstance(one, (staticmethod, classmethod)):
        yield one.__func__
    elif isinstance(one, property):
        yield one.fget
    elif isinstance(one, type):
        if not _is_known(one.__module__):
            yield from (*vars(one).values(), *one.__bases__)
    elif not isinstance(one, (ModuleType, torch.Tensor, np.ndarray, str, bytes, int, float, type(None))):
        yield type(one)
        yield from getattr(one, "__dict__", {}).values()
        for owner in type(one).__mro__:
            slots = vars(owner).get("__slots__", ())
            yield from (getattr(one, name, None) for name in ([slots] if isinstance(slots, str) else slots))


def _used(function: FunctionType) -> Iterator[Any]:
    """Yield what a function closes over, has as defaults, and names of its module or of modules there."""
    if _is_known(function.__module__):
        return
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # not filled yet
            continue
    yield from (function.__defaults__, function.__kwdefaults__)
    names = set(_names(function.__code__))
    for name in names:
        value = function.__globals__.get(name)
        if isinstance(value, ModuleType) and not _is_known(value.__name__):
            yield from (vars(value)[inner] for inner in names if inner in vars(value))
        else:
            yield value


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _is_known(module: str | None) -> bool:
    return module is not None and module.partition(".")[0] in _KNOWN
