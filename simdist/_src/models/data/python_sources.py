"""Corpora that need no download: the source code of Python's standard library and of PyTorch."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Collection
from pathlib import Path

import torch

from simdist._src.base.errors import InputError
from simdist._src.models.data.file_lists import FileEntry, shuffle_key

#: Size of the ``stdlib`` corpus in bytes.
STDLIB_BYTES = 8_000_000

#: Names the standard library of another Python, so that a run which started on that one can be resumed.
STDLIB_VARIABLE = "SIMDIST_STDLIB"

_NOT_STDLIB = frozenset(
    {
        *("site-packages", "dist-packages", "__pycache__"),  # not the standard library
        *("test", "tests", "idle_test", "lib2to3"),  # many invalid or generated sources; lib2to3 was removed in 3.13
        "encodings",  # generated character tables
    }
)
#: ``testing`` contains many generated tests.
_NOT_TORCH = frozenset({"testing", "__pycache__"})


def read_stdlib_files() -> dict[str, bytes]:
    """Return the first :data:`STDLIB_BYTES` bytes of the running interpreter's standard library, by file name.

    Raises:
        InputError: if :data:`STDLIB_VARIABLE` names a folder that is no standard library.
    """
    root = Path(os.environ.get(STDLIB_VARIABLE) or sysconfig.get_path("stdlib"))
    if STDLIB_VARIABLE in os.environ and not (root / "os.py").is_file():
        raise InputError(f"{STDLIB_VARIABLE}: got {str(root)!r}; expected a folder with os.py, as /usr/lib/python3.11")
    # _sysconfigdata contains build paths, which differ between installations of the same version.
    return _sources(root, _NOT_STDLIB, "_sysconfigdata", STDLIB_BYTES)


def describe_expected_data(workload: object) -> str:
    """Return what a stored run of ``workload`` needs if its data has changed, as the words after "expected"."""
    if getattr(workload, "corpus", None) == "stdlib":
        return f"{STDLIB_VARIABLE} to name the standard library of the Python that started it"
    return "the same files"


def read_torch_files() -> dict[str, bytes]:
    """Return the Python sources of the installed PyTorch by file name. All builds of one version have the same."""
    # version.py differs between builds.
    return _sources(Path(torch.__file__).parent, _NOT_TORCH, "version.py")


def _sources(
    root: Path, skip_folders: Collection[str], skip_prefix: str, max_bytes: int | None = None
) -> dict[str, bytes]:
    """Read the Python files under ``root`` in a deterministic shuffled order.

    In alphabetical order, the validation split would consist of a few unrepresentative packages (xml, zoneinfo).

    Args:
        skip_folders: Names of folders to skip.
        skip_prefix: Prefix of the file names to skip.
        max_bytes: Maximum number of bytes to return.
    """
    files: list[FileEntry] = []
    for folder, inner, names in os.walk(root):
        inner[:] = [name for name in inner if name not in skip_folders]
        for name in names:
            if name.endswith(".py") and not name.startswith(skip_prefix):
                path = Path(folder, name)
                files.append(FileEntry(path, path.relative_to(root).as_posix()))
    parts: dict[str, bytes] = {}
    total = 0
    for path, name in sorted(files, key=shuffle_key):
        if max_bytes is not None and total >= max_bytes:
            break
        parts[name] = path.read_bytes()[: None if max_bytes is None else max_bytes - total]
        total += len(parts[name])
    return parts
