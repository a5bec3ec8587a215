"""What a user's file may import: the modules beside it, as a script does that is run, and each file its own.

Files are loaded by their paths, several of them in one process perhaps, with a ``model.py`` beside each. So neither
``sys.path`` nor the plain names in ``sys.modules`` can lead to neighbours. Instead every folder is a package of its own
with a private name, its files are modules of that package, and ``import model`` in one of them means the package's
``model``: whenever the statement runs, and in whatever process.

Modules that Python itself brings, and simdist, come before neighbours; installed packages come after them, as for a
script. What neither has is looked for in the working directory, for files below it, as ``python -m`` does.
"""

from __future__ import annotations

import builtins
import functools
import hashlib
import importlib
import importlib.util
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from simdist.errors import InputError, contained

#: what the names of all modules begin with that were loaded by path
PREFIX = "simdist_user_"


def module_name(path: Path) -> str:
    """Return the name of a file's module, after its packages are there.

    A folder with ``__init__.py`` is a package as its author wrote it, in the first folder above that is none.

    Args:
        path: whole, without links.

    Raises:
        InputError: when a package raises while it is imported.
    """
    stem = path.stem if path.stem.isidentifier() else f"file_{_hash(path)}"
    return f"{_package(path.parent)}.{stem}"


def with_neighbours(module: ModuleType) -> None:
    """Let a module that has not run yet import what is beside it."""
    own = functools.partial(_import, module.__name__.partition(".")[0], str(module.__file__))
    module.__dict__["__builtins__"] = {**vars(builtins), "__import__": own}


def _hash(path: Path) -> str:
    return hashlib.sha256(str(path).encode()).hexdigest()[:8]


def _package(folder: Path) -> str:
    if (folder / "__init__.py").is_file():
        name = f"{_package(folder.parent)}.{folder.name}"
        try:
            with contained(InputError):
                importlib.import_module(name)
        except Exception as error:  # whatever a user's file raises
            raise InputError(f"{folder / '__init__.py'} raised {type(error).__name__}: {error}") from None
        return name
    return _root(folder)


def _root(folder: Path) -> str:
    """Return the name of the package that stands for a folder."""
    name = PREFIX + _hash(folder)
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
    """Stand in for ``__import__`` in a user's file."""
    top = name.partition(".")[0]
    if level == 0 and (package := _holder(root, file, top)) is not None:
        try:
            module = importlib.import_module(f"{package}.{name}")
        except ModuleNotFoundError as error:
            missing = str(error.name).removeprefix(f"{package}.")
            raise ModuleNotFoundError(f"No module named {missing!r}", name=missing) from None
        if not fromlist:
            return sys.modules[f"{package}.{top}"]
        return builtins.__import__(module.__name__, globals, locals, fromlist)
    return builtins.__import__(name, globals, locals, fromlist or (), level)


def _holder(root: str, file: str, top: str) -> str | None:
    """Return the package in which a file finds a module; None where the name means the same to everybody."""
    if top in sys.stdlib_module_names or top == "simdist":
        return None
    everybodys = _spec(top)
    beside = _spec(f"{root}.{top}")
    if beside is not None:
        # a folder without __init__.py is Python's last choice
        last = beside.origin is None and everybodys is not None
        same = everybodys is not None and everybodys.origin == beside.origin
        return None if last or same else root
    here = Path.cwd()
    if everybodys is None and here in Path(file).parents and _spec(f"{_root(here)}.{top}") is not None:
        return _root(here)
    return None


def _spec(name: str) -> ModuleSpec | None:
    try:
        return importlib.util.find_spec(name)
    except ValueError:  # a module that was made by hand
        return None


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        with_neighbours(module)
        super().exec_module(module)


class _Finder(MetaPathFinder):
    """Finds the modules of users' folders as Python does; they find their neighbours in turn."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or not fullname.startswith(PREFIX):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(spec.loader.name, spec.loader.path)
        return spec


sys.meta_path.insert(0, _Finder())
