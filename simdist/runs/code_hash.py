"""Hashes of the user-defined classes and functions that a scenario references, including their dependencies.

A file or notebook cell may also contain unrelated code, such as the study definition, so only the statements that a
name depends on are hashed. Comments, docstrings and formatting are ignored.
"""

from __future__ import annotations

import ast
import hashlib
import re
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from simdist.registry import MAIN, get_cell_source

_REFERENCE = re.compile(rf"(?P<file>.+?\.py|{MAIN}):(?P<name>\w+)")


def hash_user_code(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return the SHA-256 of each user-defined class or function in a scenario, keyed by ``FILE.py:Name``.

    Args:
        scenario: the scenario as plain data.
    """
    hashes = {}
    for file, name in sorted(set(_find_references(scenario))):
        text = get_cell_source(name).decode() if file == MAIN else _read_source(Path(file))
        if text:  # notebook cells may be unavailable in another process
            hashes[f"{Path(file).name}:{name}"] = _sha256(text, name, None if file == MAIN else Path(file).parent)
    return hashes


def _find_references(data: Any) -> Iterator[tuple[str, str]]:
    if isinstance(data, Mapping | list | tuple):
        for value in data.values() if isinstance(data, Mapping) else data:
            yield from _find_references(value)
    elif isinstance(data, str) and (place := _REFERENCE.match(data)):
        yield place["file"], place["name"]


@cache
def _read_source(file: Path) -> str:
    """Return a file's contents, cached so that later edits do not diverge from the code this process imported."""
    try:
        return file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError):
        return ""


@cache
def _sha256(text: str, name: str, folder: Path | None) -> str:
    """Hash the statements in ``text`` that ``name`` transitively depends on, following imports of sibling files.

    Args:
        folder: the folder of the source file, or None for a notebook cell.
    """
    sources: dict[str, None] = {}
    todo, seen = [(text, name)], set()
    while todo:
        text, name = todo.pop()
        if (text, name) in seen:
            continue
        seen.add((text, name))
        for statement in _parse_statements(text):
            if name not in _bound_names(statement):
                continue
            sources[ast.unparse(_NoDocstrings().visit(statement))] = None
            todo += [(text, node.id) for node in ast.walk(statement) if isinstance(node, ast.Name)]
            todo += [] if folder is None else _sibling_imports(statement, folder)
    return hashlib.sha256("\n".join(sorted(sources)).encode()).hexdigest()


def _parse_statements(text: str) -> list[ast.stmt]:
    try:
        return ast.parse(text).body
    except SyntaxError:  # a cell with IPython magics
        return []


def _bound_names(statement: ast.stmt) -> set[str]:
    """Return the names that a top-level statement binds."""
    if isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return {statement.name}
    names = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.ClassDef | ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names |= {alias.asname or alias.name.partition(".")[0] for alias in node.names}
    return names


def _sibling_imports(statement: ast.stmt, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield ``(source, name)`` for each name that ``statement`` imports from a file in ``folder``."""
    for node in ast.walk(statement):
        if isinstance(node, ast.ImportFrom) and node.module and (text := _read_source(folder / f"{node.module}.py")):
            yield from ((text, alias.name) for alias in node.names)
        elif isinstance(node, ast.Import):
            for text in filter(None, (_read_source(folder / f"{alias.name}.py") for alias in node.names)):
                yield from ((text, name) for top in _parse_statements(text) for name in _bound_names(top))


class _NoDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        return None if isinstance(node.value, ast.Constant) else node
