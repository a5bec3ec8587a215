"""``simdist list``.

A method's settings stand beside its code, which imports torch. So this reads what ``make reference`` has written down
of them, unless a room has made something else known since.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import textwrap
from pathlib import Path
from typing import Any

from simdist.errors import InputError, suggest

WRITTEN = Path(__file__).with_name("catalogue.json")
#: all keys of a scenario
KEYS = "keys"
#: columns beyond which lines of text are hard to follow
_WIDEST = 110


def list_command(what: str | None) -> dict[str, Any]:
    """Print one list, all of them, or the settings of one thing by its name; return the same as plain data.

    Raises:
        InputError: for what does not exist.
    """
    known = json.loads(WRITTEN.read_text(encoding="utf-8"))
    if known["rooms"] != _rooms():
        known = json.loads(written_anew())
    lists, settings = known["lists"], known["settings"]
    if what == KEYS:
        return {KEYS: _settings(*known[KEYS])}
    if what is None or what in lists:
        return {title: _list(title, lists[title]) for title in (lists if what is None else [what])}
    if what not in settings:
        raise InputError(
            f"got {what!r}; expected one of {', '.join([KEYS, *lists])}, or a method's name such as "
            f"adamw.{suggest(what, [KEYS, *lists, *settings])}"
        )
    return {what: [_settings(*thing) for thing in settings[what]]}


def written_anew() -> str:
    """Return the text of :data:`WRITTEN` as the classes have it now."""
    from simdist.commands.catalogue import catalogue

    return json.dumps({"rooms": _rooms(), **catalogue()}, indent=0) + "\n"


def _rooms() -> str:
    """Return a hash of the files whose import lines make things known."""
    files = sorted(Path(__file__).parents[1].glob("*/**/__init__.py"))
    return hashlib.sha256("".join(file.read_text(encoding="utf-8") for file in files).encode()).hexdigest()


def _list(title: str, rows: dict[str, str]) -> dict[str, str]:
    """Print names with a line each."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    table = Table(title=title, title_justify="left", show_header=False, box=None, padding=(0, 2))
    for name, summary in rows.items():
        table.add_row(escape(name), escape(summary))
    Console().print(table)
    return rows


def _settings(title: str, keys: list[dict[str, str]]) -> list[dict[str, str]]:
    """Print settings as a scenario has them, each with what it takes and what it changes."""
    width = min(shutil.get_terminal_size().columns, _WIDEST)
    print(textwrap.fill(title, width))
    for key in keys:
        print(f"\n{key['name']}: {key['default']}  # {key['kind']}")
        print(textwrap.fill(key["meaning"], width, initial_indent="    ", subsequent_indent="    "))
    return keys
