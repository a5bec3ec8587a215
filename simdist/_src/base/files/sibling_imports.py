"""Isolated imports of sibling modules from user files that are loaded by path.

One process may load several user files, each with its own ``model.py`` next to it, so siblings cannot be resolved
through ``sys.path`` or plain names in ``sys.modules``. Instead, each folder becomes a package with a private name, and
``import model`` in one of its files resolves to that package's ``model``. This also holds for deferred imports and in
other processes.

The search order is the standard library and simdist, then siblings, then installed packages. For files under the
working directory, that directory is searched last, similar to ``python -m``.
"""

from __future__ import annotations

import builtins
import functools
import hashlib
import importlib
import importlib.util
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from simdist._src.base.errors import InputError, trap_exit
from simdist._src.base.machine.default_device import preserve_default_device

#: Prefix of the names of all modules loaded by path.
USER_MODULE_PREFIX = "simdist_user_"


@contextmanager
def guard_import() -> Iterator[None]:
    """Keep the import of a user's file from ending the process or leaving a default device."""
    with trap_exit(InputError), preserve_default_device():
        yield


def resolve_module_name(path: Path) -> str:
    """Import the parent packages of a user's file and return a module name for it that is unique to its folder.

    Folders with an ``__init__.py`` are regular packages, rooted at the nearest ancestor without one.

    Args:
        path: an absolute path with symlinks resolved.

    Raises:
        InputError: if importing a parent package raises an exception.
    """
    stem = path.stem if path.stem.isidentifier() else f"file_{_hash(path)}"
    return f"{_import_package(path.parent)}.{stem}"


def enable_sibling_imports(module: ModuleType) -> None:
    """Give a module an ``__import__`` that resolves its sibling modules. Call this before executing it."""
    importer = functools.partial(_import, module.__name__.partition(".")[0], str(module.__file__))
    module.__dict__["__builtins__"] = {**vars(builtins), "__import__": importer}


def _hash(path: Path) -> str:
    return hashlib.sha256(str(path).encode()).hexdigest()[:8]


def _import_package(folder: Path) -> str:
    if (folder / "__init__.py").is_file():
        name = f"{_import_package(folder.parent)}.{folder.name}"
        try:
            with guard_import():
                importlib.import_module(name)
        except Exception as error:  # User code can raise anything.
            raise InputError(f"{folder / '__init__.py'} raised {type(error).__name__}: {error}") from None
        return name
    return _register_root(folder)


def _register_root(folder: Path) -> str:
    """Register the synthetic package for a folder if needed, and return its name."""
    # Installed on demand, so that importing simdist alone does not add this hook.
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
    name = USER_MODULE_PREFIX + _hash(folder)
    if name not in sys.modules:
        package = ModuleType(name)
        package.__path__ = [str(folder)]
        sys.modules[name] = package
    return name


def _import(
    root: str,
    file: str,
    name: str,
    globals: Mapping[str, object] | None = None,
    locals: Mapping[str, object] | None = None,
    fromlist: Sequence[str] | None = (),
    level: int = 0,
) -> Any:
    """Replace ``__import__`` in a user file, trying sibling modules before the regular import system."""
    top = name.partition(".")[0]
    if level == 0 and (package := _find_package(root, file, top)) is not None:
        try:
            module = importlib.import_module(f"{package}.{name}")
        except ModuleNotFoundError as error:
            missing = str(error.name).removeprefix(f"{package}.")
            raise ModuleNotFoundError(f"No module named {missing!r}", name=missing) from None
        if not fromlist:
            return sys.modules[f"{package}.{top}"]
        return builtins.__import__(module.__name__, globals, locals, fromlist)
    return builtins.__import__(name, globals, locals, fromlist or (), level)


def _find_package(root: str, file: str, top: str) -> str | None:
    """Return the synthetic package of the user folder that contains the module ``top``, or None for a normal import."""
    if top in sys.stdlib_module_names or top == "simdist":
        return None
    global_spec = _find_spec(top)
    sibling_spec = _find_spec(f"{root}.{top}")
    if sibling_spec is not None:
        # As in Python, a folder without __init__.py has the lowest priority.
        shadowed = sibling_spec.origin is None and global_spec is not None
        same = global_spec is not None and global_spec.origin == sibling_spec.origin
        return None if shadowed or same else root
    cwd = Path.cwd()
    if global_spec is None and cwd in Path(file).parents and _find_spec(f"{_register_root(cwd)}.{top}") is not None:
        return _register_root(cwd)
    return None


def _find_spec(name: str) -> ModuleSpec | None:
    try:
        return importlib.util.find_spec(name)
    except ValueError:  # The module is in sys.modules but has no __spec__.
        return None


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        enable_sibling_imports(module)
        super().exec_module(module)


class _Finder(MetaPathFinder):
    """An import hook that enables sibling imports in every module loaded from a user folder."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or not fullname.startswith(USER_MODULE_PREFIX):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(spec.loader.name, spec.loader.path)
        return spec


_FINDER = _Finder()
