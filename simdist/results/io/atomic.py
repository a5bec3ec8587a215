"""Files that are whole or not there at all, and what is said when the disk is full."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

#: how the names of hidden drafts end: who is killed leaves them, who comes next deletes them
WRITING = ".writing"
#: no space left, quota exceeded, file larger than allowed
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def is_full(error: BaseException) -> bool:
    """Return whether an error means that there is no room on the disk; pyarrow's errors carry the number too."""
    return isinstance(error, OSError) and error.errno in _FULL


def write_whole(path: Path, data: bytes) -> None:
    """Write a file that reaches the disk before this returns."""
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def sync(path: Path) -> None:
    """Bring a file's bytes, or a folder's names, to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def discard(path: Path) -> None:
    """Delete a file, a folder, or a link but not what it leads to; nothing need be there."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@contextmanager
def aside(path: Path) -> Iterator[Path]:
    """Yield a draft of a file beside ``path``; it takes the place when the block ends, or goes if that fails."""
    draft = path.with_name(f".{path.name}{WRITING}")
    discard(draft)
    try:
        yield draft
        os.replace(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


@contextmanager
def folder_aside(path: Path) -> Iterator[Path]:
    """Yield an empty draft beside ``path`` for a folder, which takes the place of what is there when the block ends."""
    draft, old = (path.with_name(f".{path.name}{end}{WRITING}") for end in ("", ".old"))
    for stale in (draft, old):
        discard(stale)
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
def together(folder: Path, last: str) -> Iterator[Path]:
    """Yield an empty draft for files of a folder, which take their places there when the block ends.

    Where not all could be written, none is replaced.

    Args:
        last: the file whose presence says that all others are there and belong together; it goes first and comes last.
    """
    draft = folder / WRITING
    discard(draft)
    draft.mkdir()
    try:
        yield draft
        (folder / last).unlink(missing_ok=True)
        for path in sorted(draft.iterdir(), key=lambda path: path.name == last):
            os.replace(path, folder / path.name)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
