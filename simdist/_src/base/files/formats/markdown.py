"""Markdown output in which text renders literally."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Sequence

from simdist._src.base.url_redaction import redact

# An underscore inside a word is not emphasis, so names such as orth_dion stay readable.
_SPECIAL = re.compile(r"[\\`*\[\]$~]|(?<![^\W_])_|_(?![^\W_])")
_RULES = {"l": "---", "r": "---:"}


def escape_markdown(text: str) -> str:
    r"""Escape inline Markdown, math and HTML.

    >>> print(escape_markdown("<b>*top_k* $5"))
    &lt;b&gt;\*top_k\* \$5
    """
    return _SPECIAL.sub(r"\\\g<0>", html.escape(redact(text), quote=False))


def format_markdown_table(
    header: Sequence[object], rows: Iterable[Sequence[object]], *, align: str = "l", literal: bool = True
) -> str:
    r"""Return a Markdown table.

    Args:
        align: ``l`` or ``r`` for each leading column; the remaining columns are right-aligned.
        literal: whether cells are plain text. Pass False for cells that are already Markdown.

    >>> print(format_markdown_table(["run", "time"], [["a|b", "2 s"]]))
    | run | time |
    | --- | ---: |
    | a\|b | 2 s |
    """

    def format_cell(cell: object) -> str:
        text = escape_markdown(str(cell)) if literal else str(cell)
        return " ".join(text.splitlines()).replace("|", "\\|")

    lines = [header, [_RULES[side] for side in align.ljust(len(header), "r")], *rows]
    return "\n".join(f"| {' | '.join(map(format_cell, line))} |" for line in lines)
