"""A check of whether a node sees the same folder as the driver, which equal paths do not show."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def mark_folder(folder: Path) -> Iterator[Path]:
    """Keep a hidden file with a unique name in ``folder``, and yield its absolute path."""
    marker = folder.absolute() / f".marker-{uuid.uuid4().hex}"
    marker.touch()
    try:
        yield marker
    finally:
        marker.unlink(missing_ok=True)


def is_shared(marker: Path) -> bool:
    """Return whether this process can write to the marked folder, with the account of the process that marked it."""
    try:
        return marker.stat().st_uid == os.geteuid() and os.access(marker.parent, os.W_OK)
    except OSError:
        return False
