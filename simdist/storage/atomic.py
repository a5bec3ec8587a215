"""Atomic file and folder writes, and detection of disk-full errors."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

#: suffix of hidden temporary files; those left by a killed process are deleted by the next writer
TEMP_SUFFIX = ".writing"
#: no space left, quota exceeded, file larger than allowed
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def is_disk_full(error: BaseException) -> bool:
    """Return whether ``error`` means that the disk is full; pyarrow's errors also carry an errno."""
    return isinstance(error, OSError) and error.errno in _DISK_FULL_ERRNOS


def write_whole(path: Path, data: bytes) -> None:
    """Write ``data`` to a file and fsync it."""
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def sync(path: Path) -> None:
    """Flush a file's contents or a folder's entries to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def remove_path(path: Path) -> None:
    """Delete a file, folder or symlink (without following it), if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@contextmanager
def atomic_file(path: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically replaces ``path`` on success and is deleted on failure."""
    draft = path.with_name(f".{path.name}{TEMP_SUFFIX}")
    remove_path(draft)
    try:
        yield draft
        os.replace(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def write_text_atomically(path: Path, text: str) -> None:
    """Replace ``path`` with ``text`` in UTF-8, or leave it unchanged on failure."""
    with atomic_file(path) as draft:
        draft.write_text(text, encoding="utf-8")


@contextmanager
def atomic_folder(path: Path) -> Iterator[Path]:
    """Yield an empty temporary folder that replaces ``path`` on success and is deleted on failure."""
    draft, old = (path.with_name(f".{path.name}{end}{TEMP_SUFFIX}") for end in ("", ".old"))
    for stale in (draft, old):
        remove_path(stale)
    draft.mkdir(parents=True)
    try:
        yield draft
        if path.exists():
            os.replace(path, old)
        os.replace(draft, path)
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise
    shutil.rmtree(old, ignore_errors=True)


@contextmanager
def atomic_file_set(folder: Path, last: str) -> Iterator[Path]:
    """Yield an empty temporary folder whose files are moved into ``folder`` on success.

    If the ``with`` body raises, no file in ``folder`` is replaced. ``last`` names the file whose presence marks the set
    as complete: its old version is deleted before any file is moved, and its new version is moved last.
    """
    draft = folder / TEMP_SUFFIX
    remove_path(draft)
    draft.mkdir()
    try:
        yield draft
        (folder / last).unlink(missing_ok=True)
        for path in sorted(draft.iterdir(), key=lambda path: path.name == last):
            os.replace(path, folder / path.name)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
