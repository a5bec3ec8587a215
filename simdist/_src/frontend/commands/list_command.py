"""``simdist list``: print the available components and their settings.

Importing the components loads torch, which is slow. The command therefore reads the ``catalogue.json`` that ``make
reference`` generates, and rebuilds the catalog only if a subpackage's ``__init__.py`` has changed since then.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import textwrap
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.entry_points import CATEGORIES, list_entry_points

CATALOG_FILE = Path(__file__).with_name("catalogue.json")
#: The argument that lists all scenario keys.
KEYS = "keys"
#: Maximum width of wrapped text, for readability.
_MAX_WIDTH = 110


def list_command(what: str | None) -> dict[str, Any]:
    """Print one category, all categories or one component's settings, and return the same as plain data.

    Raises:
        InputError: if ``what`` is neither a category nor a component.
    """
    known = json.loads(CATALOG_FILE.read_text(encoding="utf-8"))
    if known["rooms"] != _hash_package_inits():
        known = json.loads(render_catalog())
    lists, settings = known["lists"], known["settings"]
    for kind, name, path in list_entry_points():
        if name not in lists[CATEGORIES[kind]]:  # A built-in name takes precedence.
            lists[CATEGORIES[kind]][name] = f"{path}, from an installed package"
            if name == what:
                settings.setdefault(name, []).append(_describe_installed(kind, name))
    if what == KEYS:
        return {KEYS: _print_settings(*known[KEYS])}
    if what is None or what in lists:
        return {title: _print_names(title, lists[title]) for title in (lists if what is None else [what])}
    if what not in settings:
        raise InputError(
            f"got {what!r}; expected one of {', '.join([KEYS, *lists])}, or a method's name such as "
            f"adamw.{suggest(what, [KEYS, *lists, *settings])}"
        )
    return {what: [_print_settings(*entry) for entry in settings[what]]}


def _describe_installed(kind: str, name: str) -> tuple[str, list[dict[str, str]]]:
    """Import an installed package's method, and return its summary and settings."""
    from simdist._src.base.settings.registry import Registry, get_doc_summary
    from simdist._src.runs.scenario import OPTIMIZER
    from simdist._src.runs.scenario.schema_docs import describe_settings

    cls = OPTIMIZER.resolve_class(name) if kind == OPTIMIZER.title else Registry[Any](kind).get(name)
    keys = describe_settings(cls) if hasattr(cls, "model_fields") else []
    return f"{name}: {get_doc_summary(cls)}", [key._asdict() for key in keys]


def render_catalog() -> str:
    """Build the contents of ``catalogue.json`` from the current classes."""
    from simdist._src.frontend.commands.catalogue import build_catalog

    return json.dumps({"rooms": _hash_package_inits(), **build_catalog()}, indent=0) + "\n"


def _hash_package_inits() -> str:
    """Hash the subpackages' ``__init__.py`` files, whose imports register the components."""
    files = sorted(Path(__file__).parents[3].glob("*/**/__init__.py"))
    return hashlib.sha256("".join(file.read_text(encoding="utf-8") for file in files).encode()).hexdigest()


def _print_names(title: str, rows: dict[str, str]) -> dict[str, str]:
    """Print a table of names and their summaries."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    table = Table(title=title, title_justify="left", show_header=False, box=None, padding=(0, 2))
    for name, summary in rows.items():
        table.add_row(escape(name), escape(summary))
    Console().print(table)
    return rows


def _print_settings(title: str, keys: list[dict[str, str]]) -> list[dict[str, str]]:
    """Print each setting with its default, type and description."""
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    print(textwrap.fill(title, width))
    for key in keys:
        print(f"\n{key['name']}: {key['default']}  # {key['kind']}")
        print(textwrap.fill(key["meaning"], width, initial_indent="    ", subsequent_indent="    "))
    return keys
