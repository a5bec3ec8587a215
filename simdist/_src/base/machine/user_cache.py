"""Folders of bounded size in the user's cache: ``simdist`` under ``$XDG_CACHE_HOME``, by default ``~/.cache``."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable
from pathlib import Path


def get_cache_folder(name: str) -> Path:
    """Return the path of a cache, which need not exist yet."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "simdist", name)


def store_in_cache(path: Path, write: Callable[[Path], object], size: int, limit: int) -> None:
    """Write an entry of ``size`` bytes atomically, and delete the least recently touched ones beyond ``limit`` bytes.

    Raises:
        OSError: if the disk is full or read-only, or another process has deleted an entry meanwhile.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    entries = {other: other.stat() for other in path.parent.glob(f"*{path.suffix}")}
    total = size
    for other in sorted(entries, key=lambda file: -entries[file].st_mtime):
        total += entries[other].st_size
        if total > limit:
            other.unlink()
    draft = path.with_stem(uuid.uuid4().hex)
    try:
        write(draft)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
