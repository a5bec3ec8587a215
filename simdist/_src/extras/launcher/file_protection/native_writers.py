"""The common libraries that open files without Python's functions, for the files that have no overlay."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from simdist._src.extras.launcher.file_protection.file_guard import FileGuard
from simdist._src.extras.launcher.kernels.importer import StandInFinder

#: An existing file above this size is not copied for ``np.memmap``, which opens files for updating by default.
MAX_COPIED_BYTES = 2**28


class _Writer(NamedTuple):
    """A function or class that opens the path in its argument ``keyword``, which is at ``position``.

    Attributes:
        mode: How it opens the file, as for ``open``.
        has_mode: Whether its next argument, ``mode``, overrides that.
    """

    name: str
    position: int
    keyword: str
    mode: str = "w"
    has_mode: bool = False


_WRITERS = {
    "safetensors": [_Writer("serialize_file", 1, "filename")],
    "safetensors.numpy": [_Writer("save_file", 1, "filename"), _Writer("load_file", 0, "filename", "r")],
    "safetensors.torch": [_Writer("save_file", 1, "filename"), _Writer("load_file", 0, "filename", "r")],
    "sqlite3": [_Writer("connect", 0, "database", "r+"), _Writer("dbapi2.connect", 0, "database", "r+")],
    "h5py": [_Writer("File.__init__", 1, "name", "r", has_mode=True)],
    "pyarrow": [
        _Writer("OSFile", 1, "path", "r", has_mode=True),
        _Writer("memory_map", 0, "path", "r", has_mode=True),
        _Writer("output_stream", 0, "source"),
    ],
    "pyarrow.ipc": [_Writer("RecordBatchFileWriter.__init__", 1, "sink")],
    "pyarrow.parquet": [_Writer("ParquetWriter.__init__", 1, "where"), _Writer("read_table", 0, "source", "r")],
    "pyarrow.feather": [_Writer("write_feather", 1, "dest"), _Writer("read_table", 0, "source", "r")],
    "pyarrow.csv": [_Writer("write_csv", 1, "output_file"), _Writer("read_csv", 0, "input_file", "r")],
    "torch._C": [_Writer("PyTorchFileWriter.__init__", 1, "arg0")],
}


def guard_native_writers(guard: FileGuard) -> None:
    """Patch the libraries that are loaded, and the others once they are."""
    waiting = {name for name in _WRITERS if name not in sys.modules}
    for name in _WRITERS.keys() - waiting:
        _patch_module(guard, sys.modules[name])
    finder = StandInFinder(only_installed=False)
    finder.patches = dict.fromkeys(waiting, functools.partial(_patch_module, guard))
    sys.meta_path.insert(0, finder)
    _map_large_files_privately(guard)


def _patch_module(guard: FileGuard, module: ModuleType) -> None:
    for writer in _WRITERS[module.__name__]:
        *parents, name = writer.name.split(".")
        owner: Any = module
        for parent in parents:
            owner = getattr(owner, parent, None)
        if owner is None or not hasattr(owner, name):  # another version of the library
            continue
        original = getattr(owner, name)
        if isinstance(original, type):  # a native class cannot be changed
            construct = _redirect_path(guard, writer, original.__new__)
            setattr(owner, name, type(name, (original,), {"__new__": construct, "__module__": module.__name__}))
        else:
            setattr(owner, name, _redirect_path(guard, writer, original))


def _redirect_path(guard: FileGuard, writer: _Writer, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        values = list(args)
        mode = writer.mode
        if writer.has_mode:
            mode = next(iter(args[writer.position + 1 :]), kwargs.get("mode")) or mode
        if writer.keyword in kwargs:
            kwargs[writer.keyword] = guard.redirect(kwargs[writer.keyword], mode)
        elif writer.position < len(values):
            values[writer.position] = guard.redirect(values[writer.position], mode)
        return original(*values, **kwargs)

    return call


def _map_large_files_privately(guard: FileGuard) -> None:
    """Map a large dataset copy-on-write, because opening it for updating would copy it, with an overlay as well."""
    kind: Any = np.memmap
    create = kind.__new__

    @functools.wraps(create)
    def create_privately(
        cls: Any, filename: Any, dtype: Any = np.uint8, mode: str = "r+", *args: Any, **kwargs: Any
    ) -> Any:
        is_updated = mode in ("r+", "readwrite") and isinstance(filename, str | os.PathLike)
        if is_updated and guard.is_old(os.path.realpath(filename)) and os.path.getsize(filename) > MAX_COPIED_BYTES:
            mode = "c"
        return create(cls, filename, dtype, mode, *args, **kwargs)

    kind.__new__ = staticmethod(create_privately)
