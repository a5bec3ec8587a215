"""What a user's module and loss remember from pass to pass besides parameters and buffers, found by looking everywhere.

A counter, a list that grows, a hidden state, a random generator: workers are emulated by one module, so that such state
would be everybody's, and other on every engine. What is looked at is all that the code can reach: attributes of modules
and of other objects of the user's, what functions enclose, their defaults, and the globals that they name.
"""

from __future__ import annotations

import itertools
import operator
import sys
import types
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from simdist.workloads.rng import GENERATORS, checksum, generator_state, global_generators

#: packages whose objects keep nothing that a loss depends on, or too much to look at
_OPAQUE = sys.stdlib_module_names | {"torch", "numpy", "simdist", "transformers"}
_PLAIN = (type(None), bool, int, float, complex, str, bytes, np.generic)
#: of longer containers only the length is looked at
_LONG = 10_000


class State:
    """Looks at everything that some objects reach.

    Attributes:
        values: what was found, by where it is: numbers and texts themselves, of arrays and generators a checksum.
        generators: random generators of the user's own, by where they are.
        modules: modules, the first ones and those within them among them.
    """

    def __init__(self, *roots: Any) -> None:
        self.values: dict[str, list[object]] = defaultdict(list)
        self.generators: dict[str, Any] = {}
        self.modules: list[nn.Module] = []
        #: held, so that no later object is taken for one of them
        self._seen: dict[int, Any] = {id(x): x for x in global_generators()}
        waiting: deque[tuple[str, Any]] = deque(("", root) for root in roots)
        while waiting:
            where, x = waiting.popleft()
            if isinstance(x, _PLAIN):
                self.values[where].append(repr(x))
            elif id(x) not in self._seen:
                self._seen[id(x)] = x
                waiting.extend(self._within(where, x))

    def bring_others(self, module: nn.Module, dtype: torch.dtype, device: torch.device) -> None:
        """Bring what is no part of a module (a criterion with weights, a teacher in a list) to a run's format, too.

        Only where all of it is float32 or float64: what is held in another format is called in it.
        """
        mine = set(module.modules())
        for other in (x for x in self.modules if x not in mine):
            numbers = [x for x in (*other.parameters(), *other.buffers()) if x.is_floating_point()]
            if {x.dtype for x in numbers} in ({torch.float32}, {torch.float64}):
                other.to(device, dtype)

    def differs(self, other: State) -> str | None:
        """Return where something has another value than in ``other``, or is there only once."""
        for where in (*self.values, *other.values):
            if self.values.get(where) != other.values.get(where):
                return where
        return None

    def _within(self, where: str, x: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(x, nn.Module):
            self.modules.append(x)
            # parameters and buffers are handed in and out
            yield from _named(where, {k: v for k, v in vars(x).items() if k not in ("_parameters", "_buffers")})
            yield where, type(x)
        elif isinstance(x, nn.Parameter):
            self.values[where].append(x.requires_grad)
        elif isinstance(x, Tensor | np.ndarray):
            self.values[where].append(checksum(x))
        elif isinstance(x, GENERATORS):
            self.values[where].append(generator_state(x))
            self.generators[where] = x
        elif isinstance(x, Mapping | list | tuple | set | frozenset | deque):
            yield from self._contents(where, x)
        elif isinstance(x, types.ModuleType):
            return
        elif isinstance(x, partial):
            yield from ((where, part) for part in (x.func, x.args, x.keywords))
        elif isinstance(x, types.MethodType | staticmethod | classmethod):
            yield from ((where, part) for part in (getattr(x, "__self__", None), x.__func__) if part is not None)
        elif isinstance(x, property):
            yield where, x.fget
        elif isinstance(x, types.FunctionType):
            yield from _of_function(where, x)
        elif isinstance(x, type):
            if not _opaque(x):
                kept = {k: v for k, v in vars(x).items() if not k.startswith("__") or callable(v)}
                yield from _named(x.__qualname__, kept)
                yield from ((where, base) for base in x.__bases__)
        elif isinstance(x, Iterator):
            self.values[where].append(_place(x))
        elif not _opaque(type(x)):
            yield from _named(where, getattr(x, "__dict__", {}))
            yield from _named(where, {k: getattr(x, k) for k in _slots(type(x)) if hasattr(x, k)})
            yield where, type(x)

    def _contents(self, where: str, x: Any) -> Iterator[tuple[str, Any]]:
        self.values[f"{where} (length)"].append(len(x))
        if len(x) > _LONG:
            return
        if isinstance(x, Mapping):
            yield from ((f"{where}[{key!r}]" if isinstance(key, str | int) else where, v) for key, v in x.items())
        elif isinstance(x, set | frozenset):
            if all(isinstance(v, _PLAIN) for v in x):
                self.values[where].append(sorted(map(repr, x)))
        else:
            yield from ((f"{where}[{i}]", v) for i, v in enumerate(x))


def _named(where: str, found: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in found.items():
        # a module's children are known by their own names
        if key == "_modules":
            yield from ((f"{where}.{name}".lstrip("."), child) for name, child in value.items())
        else:
            yield f"{where}.{key}".lstrip("."), value


def _of_function(where: str, x: types.FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield what a function keeps or names, unless it is of a library that is not looked into."""
    if _opaque(x):
        return
    yield from _named(where, x.__dict__)
    yield from ((where, value) for value in (x.__defaults__, x.__kwdefaults__) if value)
    for name, cell in zip(x.__code__.co_freevars, x.__closure__ or (), strict=False):
        try:
            yield name, cell.cell_contents
        except ValueError:  # not filled yet
            continue
    names = set(_names(x.__code__))
    for name in names & x.__globals__.keys():
        value = x.__globals__[name]
        if isinstance(value, types.ModuleType):
            if value.__name__.partition(".")[0] not in _OPAQUE:
                yield from ((f"{name}.{key}", vars(value)[key]) for key in names & vars(value).keys())
        else:
            yield name, value


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names(constant)


def _opaque(x: Callable[..., Any] | type) -> bool:
    return str(getattr(x, "__module__", None) or "builtins").partition(".")[0] in _OPAQUE


def _slots(kind: type) -> set[str]:
    found: set[str] = set()
    for base in kind.__mro__:
        slots = vars(base).get("__slots__", ())
        found.update((slots,) if isinstance(slots, str) else slots)
    return found - {"__dict__", "__weakref__"}


def _place(x: Iterator[Any]) -> object:
    """Return how far an iterator has gone, as far as it tells."""
    if isinstance(x, types.GeneratorType):
        frame = x.gi_frame
        return frame and (frame.f_lasti, [repr(v) for v in frame.f_locals.values() if isinstance(v, _PLAIN)])
    return repr(x) if isinstance(x, itertools.count) else operator.length_hint(x, -1)
