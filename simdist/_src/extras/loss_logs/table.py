"""A table of logged metrics, independent of the file format that it was read from."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import normalize_number, parse_count
from simdist._src.extras.loss_logs.layouts import LogLayout, split_count

Floats: TypeAlias = NDArray[np.float64]
Integers: TypeAlias = NDArray[np.int64]

_MISSING = frozenset({"", "-", "--", "na", "n/a", "#n/a", "<na>", "null", "none", "undefined"})
#: Larger step and token counts are not exact in float64.
_MAX_COUNT = 2**53
_MAX_LISTED = 20


class Series(NamedTuple):
    """The points of one loss column: row indices, steps or tokens, and losses, each of shape ``(points,)``."""

    column: str
    rows: Integers
    positions: Integers
    losses: Floats

    def take(self, index: Any) -> Series:
        """Return the points selected by a NumPy index."""
        return Series(self.column, self.rows[index], self.positions[index], self.losses[index])


@dataclass(frozen=True)
class LossTable:
    """Named columns of unparsed cells. Only the columns in use are extracted and validated.

    Attributes:
        source: the path or name, for messages.
        names: the column names.
        length: the number of rows.
        get_cells: returns a column's cells; None and the empty string are missing values.
        locate_row: returns the file and line of a row, for messages.
        notes: collects messages about assumptions and ignored data.
        normalize: rewrites a number with a decimal point and no thousands separators.
        decimal_comma: whether ``1.000`` means a thousand.
        run: the run that the rows belong to, once one is selected.
        get_numbers: a faster :meth:`parse_losses` for plain numbers, which raises ValueError for any other cell.
        layout: the program that wrote the file, if it is known.
        step_origin: for a printed log of a known layout, a phrase that says where its ``step`` comes from.
        step_label: for a log that a pattern reads, what its lines call the step.
        unread_lines: the numbers of a printed log's lines that have a loss but gave no row.
    """

    source: str
    names: Sequence[str]
    length: int
    get_cells: Callable[[str], Sequence[Any]]
    locate_row: Callable[[int], str]
    notes: list[str] = field(default_factory=list)
    normalize: Callable[[str], str] = normalize_number
    decimal_comma: bool = False
    run: str | None = None
    get_numbers: Callable[[str], tuple[Integers, Floats]] | None = None
    layout: LogLayout | None = None
    step_origin: str | None = None
    step_label: str | None = None
    unread_lines: Sequence[int] = ()

    def select_rows(self, rows: Sequence[int]) -> LossTable:
        """Return a table with only these rows."""
        return replace(
            self,
            length=len(rows),
            get_cells=lambda name: list(map(self.get_cells(name).__getitem__, rows)),
            locate_row=lambda row: self.locate_row(rows[row]),
            get_numbers=None,
        )

    def parse_losses(self, name: str) -> tuple[Integers, Floats]:
        """Return the indices of a column's filled rows, and their values."""
        return self._parse(name, counts=False)

    def parse_counts(self, name: str) -> Floats:
        """Return each row's step or token count, such as ``26B`` or ``10/120``, or NaN where it is missing."""
        rows, values = self._parse(name, counts=True)
        for row in rows[~(np.isnan(values) | ((values >= 0) & (values < _MAX_COUNT) & (values == values.round())))]:
            raise InputError(
                f"{self.locate_row(row)}: {name}: got {self.get_cells(name)[row]!r}; expected a whole number of steps "
                "or tokens, zero or more. Select another axis with --step-column or --token-column"
            )
        counts = np.full(self.length, np.nan)
        counts[rows] = values
        return counts

    def try_parse_counts(self, name: str) -> Floats:
        """Return :meth:`parse_counts` of a column that was not selected, which is all NaN unless it holds counts."""
        try:
            return self.parse_counts(name)
        except InputError:
            return np.full(self.length, np.nan)

    def _parse(self, name: str, counts: bool) -> tuple[Integers, Floats]:
        if self.names.count(name) > 1:
            raise InputError(f"{self.source}: got {self.names.count(name)} columns {name!r}; expected distinct names")
        if self.get_numbers is not None:
            with suppress(ValueError):
                return self.get_numbers(name)
        cells = self.get_cells(name)
        if not (counts and self.decimal_comma) and bool not in set(map(type, cells)):
            with suppress(TypeError, ValueError, OverflowError):
                return np.arange(len(cells), dtype=np.int64), np.fromiter(map(float, cells), np.float64)
            with suppress(TypeError, ValueError, OverflowError):
                rows = [row for row, cell in enumerate(cells) if cell is not None and cell != ""]
                return np.array(rows, np.int64), np.array([float(cells[row]) for row in rows], np.float64)
        values = {}
        for row, cell in enumerate(cells):
            try:
                if (value := self._parse_cell(cell, counts)) is not None:
                    values[row] = value
            except TypeError, ValueError, OverflowError:
                raise InputError(f"{self.locate_row(row)}: {name}: got {cell!r:.80}; expected a number") from None
        return np.fromiter(values, np.int64), np.fromiter(values.values(), np.float64)

    def _parse_cell(self, cell: Any, counts: bool) -> float | None:
        text = normalize_number(str(cell))
        if text.lower() in _MISSING:
            return None
        if not isinstance(cell, (str, bool)):
            return float(cell)
        if counts and not (self.decimal_comma and "/" not in text) and (found := split_count(str(cell))):
            return float(found[0])
        # A loss of 2.456 is not in the thousands, whatever the file's other numbers look like.
        text = self.normalize(text) if counts or "," in text else text
        try:
            return float(text)
        except ValueError:
            if not counts:
                raise
        return 0.0 if float(text[:-1]) == 0 else float(round(parse_count(text)))


def tabulate_records(records: Sequence[Any], source: str, locate_row: Callable[[int], str] | None = None) -> LossTable:
    """Build a table from one mapping per row. The keys of nested mappings are joined by ``/``."""
    locate = locate_row or (lambda row: f"{source}, row {row + 1}")
    rows = []
    for index, record in enumerate(records):
        if not isinstance(record, dict):
            raise InputError(f'{locate(index)}: got {record!r:.80}; expected a row such as {{"step": 1, "loss": 2.5}}')
        rows.append(_flatten(record) if dict in map(type, record.values()) else record)
    names = list(dict.fromkeys(chain.from_iterable(rows)))
    return LossTable(source, names, len(rows), lambda name: [row.get(name) for row in rows], locate)


def _flatten(record: Mapping[Any, Any]) -> dict[Any, Any]:
    flat = {}
    for key, value in record.items():
        if isinstance(value, dict):
            flat.update({f"{key}/{inner}": cell for inner, cell in _flatten(value).items()})
        else:
            flat[key] = value
    return flat


def format_label(cell: Any) -> str:
    """Return a cell that names a run or metric as a string, which is empty if the cell is missing."""
    return "" if cell is None or (isinstance(cell, float) and math.isnan(cell)) else str(cell)


def format_names(names: Iterable[str]) -> str:
    """List columns or runs in a message."""
    quoted = [f"{name!r:.200}" for name in names]
    more = f" and {len(quoted) - _MAX_LISTED:,} more" if len(quoted) > _MAX_LISTED else ""
    return (", ".join(quoted[:_MAX_LISTED]) or "none") + more
