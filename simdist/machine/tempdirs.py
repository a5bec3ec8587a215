"""Temporary folders that do not outlive their owner for long, however that ends.

The owner holds a lock on a file in its folder, which ends with the process. A folder whose file nobody holds any more
was left by somebody who was killed, and goes at the next start. Without that file a folder is nobody's business.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PREFIX = "simdist-"
OWNER = ".simdist-owner"


@contextmanager
def own_folder(within: Path | None = None) -> Iterator[Path]:
    """Hold a new folder that goes at the end, unless :func:`keep` was called with it.

    Args:
        within: where to make it; default: where the system has its temporary files.
    """
    held = None
    while held is None:  # another start may take it for abandoned in the moment before it is locked
        folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=within))
        held = _lock(folder, os.O_CREAT)
    try:
        yield folder
    finally:
        if (folder / OWNER).exists():
            _remove(folder)
        os.close(held)


def keep(folder: Path) -> None:
    """Have a folder stay, even when its owner is gone: it holds results that are nowhere else."""
    (folder / OWNER).unlink(missing_ok=True)


def remove_abandoned(*within: Path) -> None:
    """Remove the folders of owners that are gone; those of live ones and of other users stay.

    Args:
        within: where to look; default: wherever :func:`own_folder` may have been.
    """
    for place in within or _places():
        for file in place.glob(f"{PREFIX}*/{OWNER}"):
            with suppress(OSError):  # gone meanwhile, or none that we may read
                if file.stat().st_uid == os.getuid() and (held := _lock(file.parent)) is not None:
                    _remove(file.parent)
                    os.close(held)


def _places() -> set[Path]:
    try:
        return {Path(tempfile.gettempdir()), Path("/tmp")}
    except OSError:  # nowhere can anything be written: a matter for who wants to
        return {Path("/tmp")}


def _remove(folder: Path) -> None:
    """Remove a folder; what cannot go now (somebody still writes there) may go at the next start."""
    for path in folder.iterdir():
        if path.name != OWNER:
            shutil.rmtree(path, ignore_errors=True) if path.is_dir() and not path.is_symlink() else path.unlink()
    if [path.name for path in folder.iterdir()] == [OWNER]:
        shutil.rmtree(folder, ignore_errors=True)


def _lock(folder: Path, flags: int = 0) -> int | None:
    """Lock a folder's file and return what holds the lock; None where somebody else has it, or it is gone."""
    file = folder / OWNER
    try:
        held = os.open(file, os.O_RDWR | os.O_NOFOLLOW | flags, 0o600)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(held), os.stat(file)):
            return held
    except OSError as error:
        # a file system without locks: its owner cannot be told, so that such folders are never abandoned
        if flags and not isinstance(error, (BlockingIOError, FileNotFoundError)):
            return held
    os.close(held)
    return None
