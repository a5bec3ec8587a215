"""Which code of users' own a run depends on: what its scenario names, and all that this uses, by a hash.

A study's file also says what the study is, and a notebook's cell may say anything. So no file is compared as a whole,
and comments, docstrings and layout are no part of it.
"""

from __future__ import annotations

import ast
import hashlib
import re
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from simdist.registry import MAIN, cell_of

_PLACE = re.compile(rf"(?P<file>.+?\.py|{MAIN}):(?P<name>\w+)")


def own_code(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return ``FILE.py:Name`` for the users' classes and functions that a scenario names, each with its sha256.

    Args:
        scenario: as plain data.
    """
    found = {}
    for file, name in sorted(set(_places(scenario))):
        text = cell_of(name).decode() if file == MAIN else _text(Path(file))
        if text:  # another process may not know a notebook's cells
            found[f"{Path(file).name}:{name}"] = _sha256(text, name, None if file == MAIN else Path(file).parent)
    return found


def _places(data: Any) -> Iterator[tuple[str, str]]:
    if isinstance(data, Mapping | list | tuple):
        for value in data.values() if isinstance(data, Mapping) else data:
            yield from _places(value)
    elif isinstance(data, str) and (place := _PLACE.match(data)):
        yield place["file"], place["name"]


@cache
def _text(file: Path) -> str:
    """Return a file as it was when this process first asked: that is what it has imported, whatever comes later."""
    try:
        return file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError):
        return ""


@cache
def _sha256(text: str, name: str, folder: Path | None) -> str:
    """Return the hash of all statements that a name leads to, also in files beside this one.

    Args:
        folder: of the file; None: there is none.
    """
    found: dict[str, None] = {}
    todo, seen = [(text, name)], set()
    while todo:
        text, name = todo.pop()
        if (text, name) in seen:
            continue
        seen.add((text, name))
        for statement in _tops(text):
            if name not in _defined(statement):
                continue
            found[ast.unparse(_NoDocstrings().visit(statement))] = None
            todo += [(text, node.id) for node in ast.walk(statement) if isinstance(node, ast.Name)]
            todo += [] if folder is None else _beside(statement, folder)
    return hashlib.sha256("\n".join(sorted(found)).encode()).hexdigest()


def _tops(text: str) -> list[ast.stmt]:
    try:
        return ast.parse(text).body
    except SyntaxError:  # a cell with commands of the notebook's own
        return []


def _defined(statement: ast.stmt) -> set[str]:
    """Return the names that a statement at the top of a file gives a meaning."""
    if isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return {statement.name}
    names = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.ClassDef | ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names |= {one.asname or one.name.partition(".")[0] for one in node.names}
    return names


def _beside(statement: ast.stmt, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield what a statement imports from files of the same folder, each name with the text that defines it."""
    for node in ast.walk(statement):
        if isinstance(node, ast.ImportFrom) and node.module and (text := _text(folder / f"{node.module}.py")):
            yield from ((text, one.name) for one in node.names)
        elif isinstance(node, ast.Import):
            for text in filter(None, (_text(folder / f"{one.name}.py") for one in node.names)):
                yield from ((text, name) for top in _tops(text) for name in _defined(top))


class _NoDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        return None if isinstance(node.value, ast.Constant) else node
