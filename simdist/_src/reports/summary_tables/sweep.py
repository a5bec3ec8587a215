"""Terminal tables for ``simdist sweep`` and ``simdist retime``, with one row per combination of swept values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.table import Column, Table
from rich.text import Text

#: spaces between columns; without borders, two keys and six numbers fit in 80 characters
GAP = 2
#: maximum column width; longer values wrap
MAX_COLUMN_WIDTH = 40

#: column title -> cell text
RowTexts = Mapping[str, str]


def build_sweep_tables(rows: Sequence[tuple[RowTexts, RowTexts]], width: int) -> list[Table]:
    """Return a table of swept values and results. If the terminal is too narrow, wrap its titles, or else split it.

    Args:
        rows: (swept values, results) for each combination. The swept values are repeated in every table.
        width: the terminal width in characters.
    """
    key_widths, result_widths = (
        {title: _width(title, [row[i][title] for row in rows]) for title in rows[0][i]} for i in (0, 1)
    )
    while sum(key_widths.values()) + GAP * (len(key_widths) - 1) > width and max(key_widths.values()) > 1:
        key_widths[max(key_widths, key=key_widths.__getitem__)] -= 1  # wrap further rather than truncate
    titles = {title: title for title in result_widths}

    def fits(widths: Iterable[int]) -> bool:
        return sum(size + GAP for size in (*key_widths.values(), *widths)) - GAP <= width

    wrapped = {title: "\n".join(title.rsplit(" ", 1)) for title in titles}
    narrow = {title: _width(wrapped[title], [results[title] for _, results in rows]) for title in titles}
    if not fits(result_widths.values()) and fits(narrow.values()):
        titles = wrapped
        result_widths = narrow
    parts: list[list[str]] = [[]]
    for title in result_widths:
        if parts[-1] and not fits(result_widths[name] for name in [*parts[-1], title]):
            parts.append([])
        parts[-1].append(title)
    style: dict[str, Any] = {"box": SIMPLE_HEAD, "show_edge": False, "pad_edge": False, "padding": (0, GAP - 1, 0, 0)}
    tables = []
    for part in parts:
        varied = (Column(Text(title), overflow="fold", min_width=size) for title, size in key_widths.items())
        table = Table(*varied, *(Column(Text(titles[name]), no_wrap=True, justify="right") for name in part), **style)
        for values, results in rows:
            table.add_row(*map(Text, values.values()), *(Text(results[title]) for title in part))
        tables.append(table)
    return tables


def _width(title: str, texts: Sequence[str]) -> int:
    return min(MAX_COLUMN_WIDTH, max(map(len, (*title.split("\n"), *texts))))
