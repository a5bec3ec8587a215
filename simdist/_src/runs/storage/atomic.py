"""Atomic file and folder writes, and detection of disk-full errors."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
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


def _name_draft(path: Path) -> Path:
    return path.with_name(f".{path.name}{TEMP_SUFFIX}")


def _name_backup(path: Path) -> Path:
    return path.with_name(f".{path.name}.old{TEMP_SUFFIX}")


@contextmanager
def atomic_file(path: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically replaces ``path`` on success and is deleted on failure."""
    draft = _name_draft(path)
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
    draft = _name_draft(path)
    old = _name_backup(path)

    def roll_back() -> None:
        if old.is_dir() and not old.is_symlink() and not path.exists():  # stopped between the two moves
            os.replace(old, path)

    roll_back()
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
        roll_back()
        raise
    shutil.rmtree(old, ignore_errors=True)


def replace_files(contents: Mapping[Path, bytes | None]) -> None:
    """Write files, and delete those whose contents are None. After any exception, all are as they were.

    The last file is removed first and put in place last. If the process is killed in between, :func:`was_replacing`
    is true of it.
    """
    written = {path: data for path, data in contents.items() if data is not None}
    moves: list[tuple[Path, Path]] = []
    try:
        for path, data in written.items():
            if path.is_dir():
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
            path.parent.mkdir(parents=True, exist_ok=True)
            remove_path(_name_draft(path))
            _name_draft(path).write_bytes(data)
        for path in contents:
            remove_path(_name_backup(path))
        moves = [(path, _name_backup(path)) for path in reversed([*contents]) if os.path.lexists(path)]
        moves += [(_name_draft(path), path) for path in written]
        for source, target in moves:
            os.replace(source, target)
    except BaseException:
        for source, target in reversed(moves):
            if not os.path.lexists(source):
                os.replace(target, source)
        _discard(map(_name_draft, written))
        raise
    _discard(map(_name_backup, contents))


def was_replacing(path: Path) -> bool:
    """Return whether :func:`replace_files` has begun to replace ``path`` and has not finished."""
    return _name_draft(path).exists() or _name_backup(path).exists()


def _discard(files: Iterable[Path]) -> None:
    for file in files:
        with suppress(OSError):  # missing, or left for the next writer
            file.unlink()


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
