"""Hashes of everything that a user's class or function depends on, taken from the objects in memory.

The search follows methods, base classes, class attributes, defaults, closures, and the globals that the bytecode loads.
It does not enter the code of installed libraries. No hash depends on addresses, file names, line numbers, comments or
docstrings, so another process that defines the same objects computes the same hashes.
"""

from __future__ import annotations

import argparse
import copyreg
import dis
import enum
import hashlib
import inspect
import itertools
import logging
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from pydantic import BaseModel
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from simdist._src.base.files.sibling_imports import USER_MODULE_PREFIX
from simdist._src.base.settings.registry import MAIN
from simdist._src.models.rng import global_generators
from simdist._src.models.user_objects.object_graph import get_attributes, has_type

#: The kinds of hash. ``state`` contains tensors, arrays or objects of libraries; ``value`` is plain data.
STATE = "state"
CODE = "code"
VALUE = "value"
KINDS = (STATE, CODE, VALUE)

_SCALARS = frozenset({type(None), type(...), bool, int, float, complex, str, bytes})
_PRINTABLE = (PurePath, range, enum.Enum, itertools.count, torch.dtype, torch.device)
#: Classes of libraries whose instances hold the user's data, even next to something that cannot be hashed.
_HOLDERS = (dict, list, tuple, deque, partial, SimpleNamespace, argparse.Namespace, nn.Module, torch.utils.data.Dataset)
#: Larger dicts are data, and get one hash instead of one per key.
_MAX_NAMED_KEYS = 64
#: Instructions that depend on the layout of the source, or on which other statements were compiled with it.
_INERT = ("NOP", "EXTENDED_ARG", "PUSH_NULL")
_SIGNATURE_FLAGS = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS | inspect.CO_COROUTINE


def hash_dependencies(module: ModuleType, name: str) -> dict[str, str]:
    """Return ``KIND:DIGEST`` for a definition and all that it depends on, by names such as ``CONFIG['levels']``."""
    return _DependencyHasher(vars(module)).run(name)


def find_packages(module: ModuleType, name: str) -> set[str]:
    """Return the top-level packages of the modules, classes and functions that a definition depends on."""
    hasher = _DependencyHasher(vars(module))
    hasher.run(name)
    return {str(module).partition(".")[0] for module in hasher.modules}


def is_user_namespace(namespace: Mapping[str, Any]) -> bool:
    """Return whether a module's globals are those of a notebook, a script or a file that is not installed."""
    package = str(namespace.get("__name__")).partition(".")[0]
    if package == MAIN or package.startswith(USER_MODULE_PREFIX):
        return True
    if package in sys.stdlib_module_names or package in ("simdist", "torch") or not namespace.get("__file__"):
        return False
    return {"site-packages", "dist-packages"}.isdisjoint(PurePath(namespace["__file__"]).parts)


def _is_user_code(x: Any) -> bool:
    if has_type(x, FunctionType):
        return is_user_namespace(x.__globals__)
    module = sys.modules.get(x.__module__) if has_type(x, type) else x
    return has_type(module, ModuleType) and is_user_namespace(get_attributes(module) or {})


class _DependencyHasher:
    """A search from one definition. Whatever has a name gets its own hash, so that a difference can be reported."""

    def __init__(self, home: dict[str, Any]) -> None:
        self._home = home
        self._queue: deque[tuple[str, Any]] = deque()
        #: These keep their objects alive, so that no ID is reused.
        self._queued: dict[tuple[str, int], Any] = {}
        self._seen: dict[int, tuple[int, Any]] = {}
        self._expanded: dict[int, str] = {}
        self._global_generators = {id(x) for x in global_generators()}
        self._path = ""
        self._kinds: set[str] = set()
        #: The names of the modules of what the search has met.
        self.modules: set[str | None] = set()

    def run(self, name: str) -> dict[str, str]:
        # Two objects can have one name, such as a redefined class and the class of an older instance.
        found: dict[str, set[tuple[int, str]]] = defaultdict(set)
        self._add(name, self._home[name])
        while self._queue:
            self._path, x = self._queue.popleft()
            self._kinds = {VALUE}
            self._seen = {}
            digest = _sha256(self._expand(x))
            found[self._path].add((min(map(KINDS.index, self._kinds)), digest))
        return {path: f"{KINDS[min(parts)[0]]}:{_sha256(sorted(parts))[:16]}" for path, parts in found.items()}

    def _add(self, path: str, x: Any) -> None:
        if (path, id(x)) not in self._queued:
            self._queued[path, id(x)] = x
            self._queue.append((path, x))

    def _expand(self, x: Any) -> Any:
        """Queue the named parts of ``x``, and return a description of the rest."""
        if has_type(x, (type, FunctionType)):
            self.modules.add(x.__module__)
        parts = _list_named_parts(x)
        if parts is None:
            return self._describe(x)
        if _is_user_code(x):
            self._kinds.add(CODE)
        if self._expanded.setdefault(id(x), self._path) != self._path:
            return "same as", self._expanded[id(x)]
        for suffix, part in parts.items():
            self._add(f"{self._path}{suffix}", part)
        if has_type(x, FunctionType):
            for name, value in _iter_global_reads(x.__code__, x.__globals__):
                self._add(self._qualify(name, x.__globals__), value)
            return _describe_code(x.__code__), list(parts)
        if has_type(x, type):
            return [self._describe(base) for base in x.__bases__], sorted(parts)
        return self._describe(type(x)), list(parts)

    def _qualify(self, name: str, namespace: Mapping[str, Any]) -> str:
        # The full name of a module that is loaded by path depends on its folder.
        return name if namespace is self._home else f"{namespace['__name__'].rpartition('.')[2]}.{name}"

    def _describe(self, x: Any, in_library: bool = False) -> Any:
        """Return plain data that identifies ``x``, and queue the user's code in it.

        Args:
            in_library: whether ``x`` is part of a library's object. One that holds a resource, such as a progress bar,
                changes with the clock and the process, and is identified by its class alone.
        """
        kind = type(x)
        if kind in _SCALARS:
            return x
        if kind is tuple:  # whether equal tuples are one object is up to the compiler
            return "tuple", self._describe_items(x, in_library)
        if has_type(x, (type, FunctionType, ModuleType)):
            return self._describe_definition(x)
        if id(x) in self._seen:
            return "seen", self._seen[id(x)][0]
        self._seen[id(x)] = len(self._seen), x
        is_foreign = not (has_type(x, _HOLDERS) or _is_user_code(kind) or callable(x))
        try:
            contents = _sha256(self._describe_contents(x, in_library or is_foreign))
        except Exception:  # a lock, an open file or any other object can refuse to give its state
            if in_library:
                raise
            contents = ""
        return self._describe_class(kind), contents

    def _describe_class(self, kind: type) -> str:
        self.modules.add(kind.__module__)
        if _is_user_code(kind):
            self._add(self._qualify(kind.__qualname__, vars(sys.modules[kind.__module__])), kind)
        return kind.__qualname__

    def _describe_definition(self, x: Any) -> Any:
        if has_type(x, type):
            return self._describe_class(x)
        self._kinds.add(CODE)
        if id(x) in self._seen:
            return "seen", self._seen[id(x)][0]
        self._seen[id(x)] = len(self._seen), x
        if _is_user_code(x):
            self._add(f"{self._path}[{len(self._seen)}]", x)
            return "code"
        if has_type(x, ModuleType):
            self.modules.add(name := (get_attributes(x) or {}).get("__name__"))
            return name
        self.modules.add(x.__module__)
        # A library's decorator or factory may hold the user's function.
        held = vars(x).get("__wrapped__") or (x.__defaults__, _read_closure(x))
        return x.__module__, x.__qualname__, self._describe(held)

    def _describe_items(self, items: Any, in_library: bool) -> Any:
        items = list(items)
        return items if _SCALARS.issuperset(map(type, items)) else [self._describe(x, in_library) for x in items]

    def _describe_contents(self, x: Any, in_library: bool) -> Any:
        if has_type(x, _PRINTABLE):
            return repr(x)
        if has_type(x, np.generic):
            return x.tobytes()
        if has_type(x, logging.Logger) or id(x) in self._global_generators:
            return None
        if has_type(x, Tensor) or (has_type(x, np.ndarray) and not x.dtype.hasobject):
            self._kinds.add(STATE)
            return _describe_array(x)
        if has_type(x, (set, frozenset)):
            ordered = sorted(x, key=lambda item: re.sub(r" at 0x\w+", "", repr(item)))
            return self._describe_items(ordered, in_library)
        if type(x) in (list, dict):
            return self._describe_items(itertools.chain(*x.items()) if type(x) is dict else x, in_library)
        if (parts := _unwrap_callable(x)) is None:
            if in_library or has_type(x, nn.Module):
                self._kinds.add(STATE)
            parts = _reduce(x)
        return self._describe_items(parts, in_library)


def _list_named_parts(x: Any) -> dict[str, Any] | None:
    """Return the parts of ``x`` by the suffix that they add to its name, or None if it gets a single hash."""
    if type(x) is dict:
        is_small = len(x) <= _MAX_NAMED_KEYS and all(type(key) is str and key.isidentifier() for key in x)
        return {f"[{key!r}]": value for key, value in x.items()} if is_small else None
    if not (_is_user_code(x) or _is_record(x)):
        return None
    parts = dict(vars(x))
    if has_type(x, FunctionType):
        positional = x.__code__.co_varnames[: x.__code__.co_argcount]
        parts |= dict(zip(reversed(positional), reversed(x.__defaults__ or ()), strict=False))
        parts |= {**(x.__kwdefaults__ or {}), **_read_closure(x)}
    elif has_type(x, type) and issubclass(x, BaseModel):
        parts.pop("model_config", None)
        fields = {name: field for name, field in x.model_fields.items() if name in inspect.get_annotations(x)}
        parts |= {name: field.default_factory or field.default for name, field in fields.items()}
        parts |= {name: field.default_factory or field.default for name, field in x.__private_attributes__.items()}
    return {
        f".{name}": part
        for name, part in parts.items()
        if name != "_abc_impl" and (not name.startswith("__") or has_type(part, (FunctionType, staticmethod)))
    }


def _is_record(x: Any) -> bool:
    """Return whether all the state of an instance is in its ``__dict__``."""
    if type(x) in (SimpleNamespace, argparse.Namespace):
        return True
    bases = type(x).__mro__[:-1]
    return bool(bases) and all(_is_user_code(base) and "__slots__" not in vars(base) for base in bases)


def _read_closure(function: FunctionType) -> dict[str, Any]:
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            values[name] = cell.cell_contents
        except ValueError:  # empty cell
            continue
    return values


def _unwrap_callable(x: Any) -> Sequence[Any] | None:
    """Return the parts of a method, a property or a decorated function, or None for any other object."""
    if has_type(x, MethodType):
        return x.__func__, x.__self__
    if has_type(x, BuiltinFunctionType):
        return x.__qualname__, x.__self__
    if has_type(x, property):
        return x.fget, x.fset
    if has_type(x, cached_property):
        return (x.func,)
    if has_type(x, (staticmethod, classmethod)):
        return (x.__func__,)
    attributes = get_attributes(x) or {}
    return (attributes["__wrapped__"],) if "__wrapped__" in attributes and not _is_user_code(type(x)) else None


def _reduce(x: Any) -> list[Any]:
    """Return the state of an object as the pickle protocol gives it."""
    if has_type(x, Mapping) and not has_type(x, dict) and get_attributes(x) is None:
        return [dict(x)]  # a read-only view
    try:
        reducer = copyreg.dispatch_table.get(type(x))
        reduced = reducer(x) if reducer else x.__reduce_ex__(4)
        if isinstance(reduced, str):
            return [reduced]
        return [*reduced[1:3], *(list(items or ()) for items in reduced[3:5])]
    except Exception:  # a class can refuse with any error
        if not _is_user_code(type(x)):
            raise
        return [get_attributes(x)]


def _describe_array(x: Any) -> Any:
    """Return the shape, dtype and SHA-256 of a tensor or array. A mapped file is identified by its name."""
    if has_type(x, np.memmap) and x.filename is not None:
        return x.shape, str(x.dtype), PurePath(x.filename).name
    if has_type(x, np.ndarray):
        return x.shape, str(x.dtype), hashlib.sha256(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data).digest()
    if is_lazy(x):
        return None
    if x.is_nested:
        return [_describe_array(part) for part in x.unbind()]
    header = tuple(x.shape), str(x.dtype), x.requires_grad
    if x.is_meta or not x.numel() or type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return header
    x = x.detach().cpu()
    if x.layout != torch.strided:
        x = x.to_sparse_coo().coalesce()
        return header, _describe_array(x.indices()), _describe_array(x.values())
    x = x.dequantize() if x.is_quantized else x.resolve_conj().resolve_neg()
    # NumPy would mark the storage of the user's own tensor as not resizable.
    copied = x.clone(memory_format=torch.contiguous_format).as_strided((x.numel(),), (1,))
    return header, _describe_array(copied.view(torch.uint8).numpy())


def _list_instructions(code: CodeType) -> list[dis.Instruction]:
    return [instruction for instruction in dis.get_instructions(code) if instruction.opname not in _INERT]


def _describe_code(code: CodeType) -> Any:
    """Return the signature and the instructions of a code object, including those of its nested code."""
    instructions = _list_instructions(code)
    offsets = [instruction.offset for instruction in instructions]

    def locate(offset: int) -> int:
        return int(np.searchsorted(offsets, offset))

    described = []
    for current, following in itertools.zip_longest(instructions, instructions[1:]):
        argument = current.argval
        if following is not None and following.argval in ("__doc__", "__firstlineno__"):  # of a nested class
            argument = None
        elif current.opcode in dis.hasjrel or current.opcode in dis.hasjabs:
            argument = locate(argument)
        elif current.opcode in dis.hasconst:
            argument = code.co_consts[current.arg or 0]
        if isinstance(argument, CodeType):
            argument = _describe_code(argument)
        elif isinstance(argument, frozenset):
            argument = sorted(map(repr, argument))
        described.append((current.opname.replace("LOAD_METHOD", "LOAD_ATTR"), argument))
    handlers = getattr(dis.Bytecode(code), "exception_entries", ())
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return (
        arguments,
        code.co_flags & _SIGNATURE_FLAGS,
        described,
        [list(map(locate, handler[:3])) for handler in handlers],
    )


def _iter_global_reads(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the globals that ``code`` loads. Of ``args.lr`` or ``CONFIG["lr"]``, only that part is a dependency."""
    instructions = _list_instructions(code)
    for index, instruction in enumerate(instructions):
        if isinstance(instruction.argval, CodeType):
            yield from _iter_global_reads(instruction.argval, namespace)
        if (
            instruction.opname not in ("LOAD_GLOBAL", "LOAD_NAME")
            or instruction.argval not in namespace
            or instruction.argval[:2] == "__"
        ):
            continue
        path = instruction.argval
        value = namespace[path]
        rest = iter(instructions[index + 1 :])
        for access in rest:
            if access.opname in ("LOAD_ATTR", "LOAD_METHOD") and _is_stored_attribute(value, access.argval):
                path += f".{access.argval}"
                value = vars(value)[access.argval]
            elif _is_stored_item(value, access) and _is_subscript(next(rest)):
                path += f"[{access.argval!r}]"
                value = value[access.argval]
            else:
                break
        yield path, value


def _is_stored_attribute(x: Any, name: str) -> bool:
    """Return whether reading an attribute only looks it up in the ``__dict__`` of ``x``."""
    if not (_is_user_code(x) or _is_record(x)) or name not in vars(x):
        return False
    if has_type(x, type):
        return not hasattr(type(vars(x)[name]), "__get__")
    return not inspect.isdatadescriptor(inspect.getattr_static(type(x), name, None))


def _is_stored_item(x: Any, access: dis.Instruction) -> bool:
    return type(x) is dict and access.opname == "LOAD_CONST" and type(access.argval) is str and access.argval in x


def _is_subscript(instruction: dis.Instruction) -> bool:
    return (instruction.opname, instruction.argrepr) == ("BINARY_OP", "[]")


def _sha256(description: Any) -> str:
    return hashlib.sha256(ascii(description).encode()).hexdigest()
