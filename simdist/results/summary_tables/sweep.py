"""Tables of what is varied and what comes of it, for sweeps and re-timings: a row per combination."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rich.table import Table

#: spaces between two columns: without lines there, two keys and six numbers fit into 80 characters
GAP = 2
#: what a value may take of a line; longer ones are folded
LONGEST = 40

#: texts by the titles of their columns
Texts = Mapping[str, str]


def varied_tables(rows: Sequence[tuple[Texts, Texts]], width: int) -> list[Table]:
    """Return the table of some combinations, in several parts where a terminal is too narrow for one.

    Args:
        rows: the varied values of each combination, which begin the row in every part, and its results.
        width: columns of the terminal.
    """
    from rich.box import SIMPLE_HEAD
    from rich.table import Column, Table
    from rich.text import Text

    named, found = ({title: _width(title, [row[i][title] for row in rows]) for title in rows[0][i]} for i in (0, 1))
    while sum(named.values()) + GAP * (len(named) - 1) > width and max(named.values()) > 1:
        named[max(named, key=named.__getitem__)] -= 1  # folded further, where it would be cut off
    parts: list[list[str]] = [[]]
    for title in found:
        taken = [*named.values(), *(found[one] for one in [*parts[-1], title])]
        if parts[-1] and sum(taken) + GAP * (len(taken) - 1) > width:
            parts.append([])
        parts[-1].append(title)
    look: dict[str, Any] = {"box": SIMPLE_HEAD, "show_edge": False, "pad_edge": False, "padding": (0, GAP - 1, 0, 0)}
    tables = []
    for part in parts:
        varied = (Column(Text(title), overflow="fold", min_width=size) for title, size in named.items())
        table = Table(*varied, *(Column(Text(title), no_wrap=True, justify="right") for title in part), **look)
        for values, results in rows:
            table.add_row(*map(Text, values.values()), *(Text(results[title]) for title in part))
        tables.append(table)
    return tables


def _width(title: str, texts: Sequence[str]) -> int:
    return min(LONGEST, max(len(title), *map(len, texts)))
