"""The times at which modules were last imported, which tell whether their files are newer than the code in memory."""

from __future__ import annotations

import os
import sys
import time

_imported_at: dict[str, float] = {}


class _ImportClock:
    """An import hook that finds nothing, and notes each import or reload."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        _imported_at[name] = time.time()


def watch_imports() -> None:
    """Note the times of later imports. The modules that are already loaded count as imported now."""
    _imported_at.update(dict.fromkeys([*sys.modules], time.time()))
    sys.meta_path.insert(0, _ImportClock)


def get_import_time(name: str) -> float | None:
    """Return when a module was last imported, or None if it was loaded by path."""
    return _imported_at.get(name)


def is_edited_since_import(name: str, file: str) -> bool:
    """Return whether a module's file was saved after its last import. A date in the future is another clock's."""
    return name in _imported_at and os.path.isfile(file) and _imported_at[name] < os.path.getmtime(file) <= time.time()
