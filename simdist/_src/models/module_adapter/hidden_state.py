"""Detection of state that a user's module or loss keeps outside parameters and buffers.

All workers share one module instance, so a counter, growing list, recurrent state or random generator would be shared
between workers and would evolve differently on each engine. The search covers everything the code can reach: attributes
of modules and other user objects, closures, default arguments and referenced globals.
"""

from __future__ import annotations

import itertools
import operator
import sys
import threading
import types
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from simdist._src.models.rng import GENERATOR_TYPES, checksum, generator_checksum, global_generators
from simdist._src.models.user_rng_check import iter_code_names

#: Packages that are not searched: their objects hold no state that affects the loss, or are too large.
_OPAQUE = sys.stdlib_module_names | {
    *("torch", "numpy", "simdist", "tqdm", "pytest", "_pytest"),
    *("transformers", "peft", "accelerate", "datasets", "huggingface_hub"),
}
_PLAIN = (type(None), bool, int, float, complex, str, bytes, np.generic)
#: For containers longer than this, only the length is recorded.
_MAX_LENGTH = 10_000


class StateSnapshot:
    """Snapshot of all state reachable from the given root objects.

    Attributes:
        values: Recorded values by attribute path: the ``repr`` of scalars and strings, and checksums of arrays and
            generators.
        generators: User-owned random generators by attribute path.
        modules: All modules found, including the roots and their submodules.
    """

    def __init__(self, *roots: Any) -> None:
        self.values: dict[str, list[object]] = defaultdict(list)
        self.generators: dict[str, Any] = {}
        self.modules: list[nn.Module] = []
        #: Keeps visited objects alive, so that their ids are not reused.
        self._seen: dict[int, Any] = {id(x): x for x in global_generators()}
        queue: deque[tuple[str, Any]] = deque(("", root) for root in roots)
        while queue:
            where, x = queue.popleft()
            if isinstance(x, _PLAIN):
                self.values[where].append(repr(x))
            elif id(x) not in self._seen:
                self._seen[id(x)] = x
                queue.extend(self._visit(where, x))

    def move_external_modules(self, module: nn.Module, dtype: torch.dtype, device: torch.device) -> None:
        """Move and cast reachable modules that are not submodules of ``module``, such as a criterion or a teacher.

        Only modules that are entirely float32 or entirely float64 are converted. Other dtypes are assumed deliberate.
        """
        submodules = set(module.modules())
        for other in (x for x in self.modules if x not in submodules):
            tensors = [x for x in (*other.parameters(), *other.buffers()) if x.is_floating_point()]
            if {x.dtype for x in tensors} in ({torch.float32}, {torch.float64}):
                other.to(device, dtype)

    def first_difference(self, other: StateSnapshot) -> str | None:
        """Return the first attribute path whose value differs between the two snapshots, or None."""
        for where in (*self.values, *other.values):
            if self.values.get(where) != other.values.get(where):
                return where
        return None

    def _visit(self, where: str, x: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(x, nn.Module):
            self.modules.append(x)
            # Parameters and buffers are loaded per worker, so they are not hidden state.
            yield from _with_paths(where, {k: v for k, v in vars(x).items() if k not in ("_parameters", "_buffers")})
            yield where, type(x)
        elif isinstance(x, nn.Parameter):
            self.values[where].append(x.requires_grad)
        elif isinstance(x, Tensor | np.ndarray):
            self.values[where].append(checksum(x))
        elif isinstance(x, GENERATOR_TYPES):
            self.values[where].append(generator_checksum(x))
            self.generators[where] = x
        elif isinstance(x, Mapping | list | tuple | set | frozenset | deque):
            yield from self._visit_container(where, x)
        elif isinstance(x, types.ModuleType | threading.Thread):  # A thread changes with the clock, not with passes.
            return
        elif isinstance(x, partial):
            yield from ((where, part) for part in (x.func, x.args, x.keywords))
        elif isinstance(x, types.MethodType | staticmethod | classmethod):
            yield from ((where, part) for part in (getattr(x, "__self__", None), x.__func__) if part is not None)
        elif isinstance(x, property):
            yield where, x.fget
        elif isinstance(x, types.FunctionType):
            yield from iter_function_state(where, x)
        elif isinstance(x, type):
            if not is_opaque(x):
                kept = {k: v for k, v in vars(x).items() if not k.startswith("__") or callable(v)}
                yield from _with_paths(x.__qualname__, kept)
                yield from ((where, base) for base in x.__bases__)
        elif isinstance(x, Iterator):
            self.values[where].append(_iterator_position(x))
        elif not is_opaque(type(x)):
            yield from _with_paths(where, getattr(x, "__dict__", {}))
            yield from _with_paths(where, {k: getattr(x, k) for k in _slots(type(x)) if hasattr(x, k)})
            yield where, type(x)

    def _visit_container(self, where: str, x: Any) -> Iterator[tuple[str, Any]]:
        self.values[f"{where} (length)"].append(len(x))
        if len(x) > _MAX_LENGTH:
            return
        if isinstance(x, Mapping):
            yield from ((f"{where}[{key!r}]" if isinstance(key, str | int) else where, v) for key, v in x.items())
        elif isinstance(x, set | frozenset):
            if all(isinstance(v, _PLAIN) for v in x):
                self.values[where].append(sorted(map(repr, x)))
        else:
            yield from ((f"{where}[{i}]", v) for i, v in enumerate(x))


def _with_paths(where: str, attributes: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in attributes.items():
        # Omit "_modules" from the paths of submodules.
        if key == "_modules":
            yield from ((f"{where}.{name}".lstrip("."), child) for name, child in value.items())
        else:
            yield f"{where}.{key}".lstrip("."), value


def iter_function_state(where: str, x: types.FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield a function's attributes, defaults, closure values and referenced globals, except for library functions."""
    if is_opaque(x):
        return
    yield from _with_paths(where, x.__dict__)
    yield from ((where, value) for value in (x.__defaults__, x.__kwdefaults__) if value)
    for name, cell in zip(x.__code__.co_freevars, x.__closure__ or (), strict=False):
        try:
            yield name, cell.cell_contents
        except ValueError:  # empty cell
            continue
    names = set(iter_code_names(x.__code__))
    for name in sorted(names & x.__globals__.keys()):
        value = x.__globals__[name]
        if isinstance(value, types.ModuleType):
            if value.__name__.partition(".")[0] not in _OPAQUE:
                yield from ((f"{name}.{key}", vars(value)[key]) for key in sorted(names & vars(value).keys()))
        else:
            yield name, value


def is_opaque(x: Callable[..., Any] | type) -> bool:
    """Return whether a function or class belongs to a library whose code is not searched."""
    return str(getattr(x, "__module__", None) or "builtins").partition(".")[0] in _OPAQUE


def _slots(kind: type) -> set[str]:
    names: set[str] = set()
    for base in kind.__mro__:
        slots = vars(base).get("__slots__", ())
        names.update((slots,) if isinstance(slots, str) else slots)
    return names - {"__dict__", "__weakref__"}


def _iterator_position(x: Iterator[Any]) -> object:
    """Return a value that changes as the iterator advances, where the iterator exposes one."""
    if isinstance(x, types.GeneratorType):
        frame = x.gi_frame
        return frame and (frame.f_lasti, [repr(v) for v in frame.f_locals.values() if isinstance(v, _PLAIN)])
    return repr(x) if isinstance(x, itertools.count) else operator.length_hint(x, -1)
