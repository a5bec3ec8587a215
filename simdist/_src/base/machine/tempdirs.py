"""Temporary folders that are cleaned up even if their owning process is killed.

Each owner holds a lock on a marker file in the folder, and the OS releases the lock when the process exits. A folder
with an unlocked marker is abandoned and is removed the next time simdist starts. A folder without a marker is never
removed.
"""

from __future__ import annotations

import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from simdist._src.base.machine.locks import acquire_lock, release_lock

PREFIX = "simdist-"
MARKER_FILE = ".simdist-owner"
_OPEN_FLAGS = os.O_RDWR | os.O_NOFOLLOW


@contextmanager
def locked_tempdir(within: Path | None = None) -> Iterator[Path]:
    """Create a temporary folder that is removed on exit, unless it is passed to :func:`keep_tempdir`.

    Args:
        within: parent directory (default: the system's temporary directory).
    """
    lock = None
    while lock is None:  # another process may remove the folder as abandoned before it is locked
        folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=within))
        with suppress(BlockingIOError, FileNotFoundError):
            lock = acquire_lock(folder / MARKER_FILE, _OPEN_FLAGS | os.O_CREAT)
    try:
        yield folder
    finally:
        if (folder / MARKER_FILE).exists():
            _remove(folder)
        release_lock(lock)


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
        with suppress(BlockingIOError, FileNotFoundError):
            lock = acquire_lock(folder / MARKER_FILE, _OPEN_FLAGS | os.O_CREAT, shared=True)
    try:
        yield folder
    finally:
        release_lock(lock)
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
            with suppress(OSError), ExitStack() as held:  # in use, removed, unreadable, or impossible to lock
                if file.stat().st_uid == os.getuid():
                    held.callback(release_lock, acquire_lock(file, _OPEN_FLAGS, required=True))
                    _remove(file.parent)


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
