"""CSV output, escaped so that spreadsheets do not evaluate cells as formulas."""

from __future__ import annotations

import csv
import io
import math
import re
from collections.abc import Iterable
from pathlib import Path

from simdist._src.base.url_redaction import redact

_FORMULA = re.compile(r"\s*[=+\-@]|\t")
_NUMBER = re.compile(r"[+-]((\d[\d,]*(\.\d*)?|\.\d+)(e[+-]?\d+)?( ?%)?|inf)", re.IGNORECASE)


def escape_csv(value: object) -> str:
    """Format a cell, prefixing an apostrophe if a spreadsheet would evaluate it; None and NaN become empty.

    >>> [escape_csv(value) for value in ("=1+1", "-2.5e-3", -1, None)]
    ["'=1+1", '-2.5e-3', '-1', '']
    """
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    text = re.sub(r"\r\n?", "\n", redact(str(value)))
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else text


def format_csv(header: Iterable[object], rows: Iterable[Iterable[object]]) -> str:
    """Return a table as CSV, with every heading and cell escaped."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(escape_csv, row) for row in (header, *rows))
    return text.getvalue()


def write_csv(path: Path, header: Iterable[object], rows: Iterable[Iterable[object]]) -> None:
    """Write a table to a UTF-8 CSV file, with every heading and cell escaped."""
    path.write_text(format_csv(header, rows), encoding="utf-8", newline="")
