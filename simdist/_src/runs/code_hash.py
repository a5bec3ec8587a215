"""The user-defined classes and functions that a scenario references, and hashes of their source.

A file or notebook cell may also contain unrelated code, such as the study definition, so only the statements that a
name depends on are hashed. Comments, docstrings and formatting are ignored. :mod:`simdist._src.runs.user_code` decides
when these hashes count.
"""

from __future__ import annotations

import ast
import hashlib
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.settings.registry import MAIN, get_cell_source

_REFERENCE = re.compile(r"(?P<source>.+?\.py|[\w.]+):(?P<name>\w+)")


class Reference(NamedTuple):
    """A definition that a scenario names as ``source:name``, where ``source`` is a file or a module."""

    source: str
    name: str

    @property
    def key(self) -> str:
        """The name under which a run records the definition, which stays the same if its file is moved."""
        return f"{Path(self.source).name}:{self.name}"


def find_references(scenario: Mapping[str, Any]) -> list[Reference]:
    """Return the import paths in a scenario, given as plain data."""
    return sorted(set(_iter_references(scenario)))


def hash_user_code(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return the SHA-256 of each user-defined class or function in a scenario, keyed by ``FILE.py:Name``.

    Args:
        scenario: the scenario as plain data.
    """
    from simdist._src.runs.dependency_hash import is_user_namespace  # loads torch, which reports do not need

    hashes = {}
    for reference in find_references(scenario):
        namespace = getattr(sys.modules.get(reference.source), "__dict__", {})
        file = Path(namespace.get("__file__") or "") if is_user_namespace(namespace) else Path(reference.source)
        if reference.source == MAIN:
            # Notebook cells are unavailable in another process.
            if text := get_cell_source(reference.name).decode():
                hashes[reference.key] = _sha256(text, reference.name, None)
        elif file.suffix == ".py" and (text := _read_source(file)):
            hashes[reference.key] = _sha256(text, reference.name, file.parent)
    return hashes


def _iter_references(data: Any) -> Iterator[Reference]:
    if isinstance(data, Mapping | list | tuple):
        for value in data.values() if isinstance(data, Mapping) else data:
            yield from _iter_references(value)
    elif isinstance(data, str) and (match := _REFERENCE.match(data)):
        yield Reference(match["source"], match["name"])


@cache
def _read_source(file: Path) -> str:
    """Return a file's contents, cached so that later edits do not diverge from the code this process imported."""
    try:
        return file.read_text(encoding="utf-8")
    except OSError, UnicodeDecodeError:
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
