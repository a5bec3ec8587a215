"""Advisory locks on files and folders, which end with the process that took them.

``filelock`` cannot lock a folder or share a lock, and it creates a missing file, whose absence has a meaning here.
"""

from __future__ import annotations

import fcntl
import os
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

#: The thread that holds each descriptor.
_holders: dict[int, int] = {}


def acquire_lock(path: Path, flags: int, *, shared: bool = False, required: bool = False) -> int:
    """Open ``path`` with ``flags``, lock it without waiting, and return the descriptor for :func:`release_lock`.

    Args:
        shared: whether others may hold a shared lock too.
        required: whether to raise on a file system without locks, instead of continuing without one.

    Raises:
        BlockingIOError: if it is locked already.
        OSError: if it cannot be opened.
    """
    while True:
        with ExitStack() as undo:
            descriptor = os.open(path, flags, 0o600)
            _holders[descriptor] = threading.get_ident()
            undo.callback(release_lock, descriptor)
            try:
                fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            except OSError as error:
                if required or isinstance(error, BlockingIOError):
                    raise
            if is_open_at(descriptor, path):  # the previous holder may have deleted or replaced it
                undo.pop_all()
                return descriptor


def release_lock(descriptor: int) -> None:
    """Release a lock, unless it belongs to the process that this one was forked from."""
    if _holders.pop(descriptor, None) is not None:
        os.close(descriptor)


def holds_lock(path: Path) -> bool:
    """Return whether this thread has locked ``path``."""
    own = [descriptor for descriptor, thread in [*_holders.items()] if thread == threading.get_ident()]
    return any(is_open_at(descriptor, path) for descriptor in own)


def is_open_at(descriptor: int, path: Path) -> bool:
    """Return whether ``path`` refers to the file or folder that is open as ``descriptor``."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _close_inherited() -> None:
    for descriptor in [*_holders]:
        release_lock(descriptor)


# A lock lasts while any copy of its descriptor is open, such as that of a data loader's worker.
os.register_at_fork(after_in_child=_close_inherited)
