"""Temporary folders that are cleaned up even if their owning process is killed.

Each owner holds a lock on a marker file in the folder, and the OS releases the lock when the process exits. A folder
with an unlocked marker is abandoned and is removed the next time simdist starts. A folder without a marker is never
removed.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PREFIX = "simdist-"
MARKER_FILE = ".simdist-owner"


@contextmanager
def locked_tempdir(within: Path | None = None) -> Iterator[Path]:
    """Create a temporary folder that is removed on exit, unless it is passed to :func:`keep_tempdir`.

    Args:
        within: parent directory (default: the system's temporary directory).
    """
    lock = None
    while lock is None:  # another process may remove the folder as abandoned before it is locked
        folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=within))
        lock = _lock(folder, os.O_CREAT)
    try:
        yield folder
    finally:
        if (folder / MARKER_FILE).exists():
            _remove(folder)
        os.close(lock)


@contextmanager
def shared_tempdir(name: str) -> Iterator[Path]:
    """Yield the temporary folder that this user's processes on this machine share under ``name``.

    The first to enter creates it, and the last to exit removes it.

    Raises:
        OSError: if it cannot be created, or if others could write to it.
    """
    root = Path(tempfile.gettempdir())
    folder = root / f"{PREFIX}{socket.gethostname()}-{os.getuid()}-{name}"
    lock = None
    while lock is None:  # another process may be removing the folder
        folder.mkdir(0o700, exist_ok=True)
        status = folder.lstat()
        if (status.st_uid, stat.S_ISDIR(status.st_mode), status.st_mode & 0o077) != (os.getuid(), True, 0):
            raise PermissionError(f"{folder} is not a private folder of this user")
        lock = _lock(folder, os.O_CREAT, fcntl.LOCK_SH)
    try:
        yield folder
    finally:
        os.close(lock)
        remove_abandoned(root)  # also those of killed actors, on nodes where no command runs


def keep_tempdir(folder: Path) -> None:
    """Exempt a temporary folder from cleanup, for example because it holds the only copy of some results."""
    (folder / MARKER_FILE).unlink(missing_ok=True)


def remove_abandoned(*within: Path) -> None:
    """Remove the current user's temporary folders whose owning process has exited.

    Args:
        within: directories to search (default: the default locations of :func:`locked_tempdir`).
    """
    for root in within or _default_roots():
        for file in root.glob(f"{PREFIX}*/{MARKER_FILE}"):
            with suppress(OSError):  # already removed, or not readable
                if file.stat().st_uid == os.getuid() and (lock := _lock(file.parent)) is not None:
                    _remove(file.parent)
                    os.close(lock)


def _default_roots() -> set[Path]:
    try:
        return {Path(tempfile.gettempdir()), Path("/tmp")}
    except OSError:  # no writable temporary directory; code that needs one will report it
        return {Path("/tmp")}


def _remove(folder: Path) -> None:
    """Remove a folder; if some entries cannot be removed yet, keep its marker so that a later cleanup retries."""
    for path in folder.iterdir():
        if path.name != MARKER_FILE:
            shutil.rmtree(path, ignore_errors=True) if path.is_dir() and not path.is_symlink() else path.unlink()
    if [path.name for path in folder.iterdir()] == [MARKER_FILE]:
        shutil.rmtree(folder, ignore_errors=True)


def _lock(folder: Path, flags: int = 0, mode: int = fcntl.LOCK_EX) -> int | None:
    """Lock a folder's marker file and return its descriptor, or None if it is already locked or missing."""
    file = folder / MARKER_FILE
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_NOFOLLOW | flags, 0o600)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), os.stat(file)):
            return descriptor
    except OSError as error:
        # On a file system without locks, only the creator succeeds, so the folder never counts as abandoned.
        if flags and not isinstance(error, (BlockingIOError, FileNotFoundError)):
            return descriptor
    os.close(descriptor)
    return None
