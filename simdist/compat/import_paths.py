"""Up to release 0.8.0, a class that a script imported from its own folder was saved as ``module:Name``.

It is now saved as ``FILE.py:Name``. These functions let a repeated script recognize the runs that it stored before.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

_FILE_PATH = re.compile(r"(/.+?)(?:/__init__)?\.py(?=:\w)")


def adopt_import_paths(saved: Any, *others: Any) -> Any:
    """Return plain data with each ``module:Name`` replaced by the ``FILE.py:Name`` of that module in ``others``.

    >>> adopt_import_paths({"a": "lib.mine:A(bits=2)", "b": "other:B"}, ["/home/lib/mine.py:A"])
    {'a': '/home/lib/mine.py:A(bits=2)', 'b': 'other:B'}
    """
    texts: set[str] = set()
    _map_strings([*others], texts.add)
    files = [file for text in sorted(texts) if (file := _FILE_PATH.match(text))]

    def adopt(text: str) -> str:
        module, colon, name = text.partition(":")
        ending = "/" + module.replace(".", "/")
        return next((f"{file[0]}:{name}" for file in files if colon and file[1].endswith(ending)), text)

    return _map_strings(saved, adopt) if files else saved


def shorten_import_paths(data: Any) -> Any:
    """Return plain data with each ``FILE.py:Name`` as the ``module:Name`` that a script beside the file saved.

    >>> shorten_import_paths({"name": "/home/mine.py:A", "path": "/home/mine.py"})
    {'name': 'mine:A', 'path': '/home/mine.py'}
    """
    return _map_strings(data, lambda text: _FILE_PATH.sub(lambda file: file[1].rpartition("/")[2], text))


def add_file_keys(hashes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's hashes of user code, with those stored under ``module:Name`` also under ``FILE.py:Name``.

    >>> add_file_keys({"lib.mine:A": 1})
    {'mine.py:A': 1, 'lib.mine:A': 1}
    """
    return {key.rpartition(".")[2].replace(":", ".py:"): value for key, value in hashes.items()} | dict(hashes)


def _map_strings(data: Any, function: Callable[[str], Any]) -> Any:
    if isinstance(data, Mapping):
        return {key: _map_strings(value, function) for key, value in data.items()}
    if isinstance(data, list):
        return [_map_strings(value, function) for value in data]
    return function(data) if isinstance(data, str) else data
