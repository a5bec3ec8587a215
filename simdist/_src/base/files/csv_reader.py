"""A reader for CSV files and numeric columns, as exported by spreadsheets and logging tools.

The separator is the first of tab, semicolon and comma that occurs in the header, or whitespace if none does. Both
1.234,5 and 1,234.5 are accepted. Ambiguous numbers such as ``20,000`` follow the convention of the file's unambiguous
ones. Blank lines and lines that start with ``#`` are skipped, except for spreadsheet errors such as ``#N/A``.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Literal, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.base.files.size_limits import MAX_TABLE_ROWS, TABLE_LIMIT
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.settings.units import normalize_number

_SEPARATORS = "\t;,"
#: Excel's optional first line that declares the separator.
_EXCEL_SEPARATOR = re.compile(r"sep=(.)\s*", re.IGNORECASE)
#: A number with points or commas between its digits, followed by an optional exponent and unit.
_SEPARATED_NUMBER = re.compile(r"([-+]?)([0-9]+(?:[.,][0-9]+)+)([eE][-+]?[0-9]+)?(\s*[^\s0-9.,].*)?")
_THOUSANDS_GROUPS = re.compile(r"[1-9][0-9]{0,2}(?:([.,])[0-9]{3})(?:\1[0-9]{3})*")
_TO_PATTERN = str.maketrans("23456789", "11111111")
#: Nonblank lines searched for the header, below a title or export details.
_MAX_PREAMBLE = 30

DecimalSeparator: TypeAlias = Literal[".", ","]
Row: TypeAlias = tuple[str, ...]
#: Returns whether a row is the expected header.
HeaderTest: TypeAlias = Callable[[Row], bool]


@dataclass(frozen=True)
class CsvTable:
    """A table of unparsed string cells read from a file.

    Attributes:
        path: the file.
        separator: the column separator; a space means any run of whitespace.
        rows: the cells of each nonblank line.
        line_numbers: the one-based line number of each row.
        key: name of the setting for the decimal separator, used in error messages.
        configured_decimal: the configured decimal separator, or None to infer it.
        notes: messages about ignored lines and columns.
    """

    path: Path
    separator: str
    rows: Sequence[Row]
    line_numbers: Sequence[int]
    key: str
    configured_decimal: DecimalSeparator | None
    notes: tuple[str, ...] = ()

    @cached_property
    def decimal(self) -> DecimalSeparator | None:
        """The decimal separator of the table's unambiguous numbers, or None if it cannot be inferred."""
        return _infer_file_decimal(digit_patterns(chain.from_iterable(self.rows)), self.separator)

    def normalize_cell(self, cell: str, where: str) -> str:
        """Normalize a numeric cell to use a decimal point and no thousands separators.

        Raises:
            InputError: if the separator is ambiguous, as in ``20,000``. The message starts with ``where``.
        """
        cell = normalize_number(cell)
        match = _SEPARATED_NUMBER.fullmatch(cell)
        if match is None:
            return cell
        sign, digits, exponent, unit = match[1], match[2], match[3] or "", match[4] or ""
        decimal = self.configured_decimal or _infer_decimal(digits, exponent) or self.decimal
        if decimal is None:
            larger, smaller = digits.replace(",", "").replace(".", ""), digits.replace(",", ".")
            raise InputError(
                f"{where}: got {cell!r}, which is {larger} or {float(smaller):g}, and no other number in the file "
                f"resolves the ambiguity; expected {self.key}: '.' or ',', the file's decimal separator"
            )
        thousands = "," if decimal == "." else "."
        whole, _, fraction = digits.partition(decimal)
        if (
            thousands in fraction
            or decimal in fraction
            or (thousands in whole and not _THOUSANDS_GROUPS.fullmatch(whole))
        ):
            return cell
        return f"{sign}{whole.replace(thousands, '')}{'.' if fraction else ''}{fraction}{exponent}{unit}"

    def normalize_column(self, column: int) -> list[str]:
        """Apply :meth:`normalize_cell` to a whole column."""
        cells = [row[column] for row in self.rows]
        with suppress(InputError):  # The fallback below raises it again with the line number.
            patterns = {pattern: self.normalize_cell(pattern, "") for pattern in digit_patterns(cells)}
            if all(old == new for old, new in patterns.items()):
                return cells
            for rule in ({",": ""}, {",": ".", ".": ""}):
                table = str.maketrans(rule)
                if all(old.translate(table) == new for old, new in patterns.items()):
                    return "\n".join(cells).translate(table).split("\n")
        return [self.normalize_cell(cell, self.locate_row(index)) for index, cell in enumerate(cells)]

    def locate_row(self, row: int) -> str:
        """Return the file and line of a row, for messages."""
        return f"{self.path}, line {self.line_numbers[row] if self.rows else 1}"

    @property
    def headings(self) -> Row:
        """The cells of the first row."""
        return self.rows[0] if self.rows else ()

    def select(self, columns: Sequence[int], expected: str, headings: Row | None = None) -> CsvTable:
        """Return the data rows of two or more columns, with a note that names the other columns.

        Args:
            columns: indices, in the order wanted.
            expected: describes a valid table, for messages.
            headings: column names for a file without a header.

        Raises:
            InputError: for a row of the wrong length, or an empty cell in one of these columns.
        """
        names, start = (self.headings, 1) if headings is None else (headings, 0)
        # A row may omit trailing remarks, unless a missing cell could have shifted a selected one.
        shortest = len(columns) if max(columns) < len(columns) else len(names)
        rows = self.rows[start:]
        if wrong := {length for length in set(map(len, rows)) if not shortest <= length <= len(names)}:
            index = next(index for index, row in enumerate(rows) if len(row) in wrong)
            hint = f". Quote values that contain {self.separator!r}" if len(rows[index]) > len(names) else ""
            raise InputError(
                f"{self.locate_row(start + index)}: got {len(names)} columns but a row of {len(rows[index])}; "
                f"{expected}"
                f"{'' if self.separator == ' ' else hint}"
            )
        rows = list(map(itemgetter(*columns), rows))
        if rows and any(rows[0]) and not re.search(r"\d", "".join(rows[0])):
            raise InputError(
                f"{self.locate_row(start)}: got {', '.join(rows[0])}, a row of units or a second header; expected one "
                "header row, with any unit in its heading, such as 'time (ms)'"
            )
        if not all(map(all, rows)):
            index = next(index for index, row in enumerate(rows) if "" in row)
            name = names[columns[rows[index].index("")]]
            raise InputError(
                f"{self.locate_row(start + index)}: {name}: got an empty cell; expected a value in every row"
            )
        ignored = [repr(name) if name else str(index + 1) for index, name in enumerate(names) if index not in columns]
        notes = [f"{self.path}: ignored column{'s' * (len(ignored) > 1)} {', '.join(ignored)}"] if ignored else []
        return replace(self, rows=rows, line_numbers=self.line_numbers[start:], notes=(*self.notes, *notes))


def digit_patterns(cells: Iterable[str]) -> set[str]:
    """Return the distinct cells after replacing each nonzero digit by 1.

    A pattern has the same syntax as its cells, and even a long column has few patterns, so they are faster to validate.

    >>> sorted(digit_patterns(["25.5", "37.2", "0.5ms"]))
    ['0.1ms', '11.1']
    """
    return set("\n".join(cells).translate(_TO_PATTERN).split("\n"))


def read_table_text(path: Path, section: str) -> str:
    """Read the text of a CSV file. Errors name the config key that specified the file, ``{section}.path``."""
    return read_text(path, f"{section}.path", "CSV file", TABLE_LIMIT)


def read_csv_table(
    path: Path, section: str, decimal: DecimalSeparator | None = None, is_header: HeaderTest | None = None
) -> CsvTable:
    """Read a CSV or whitespace-separated file; see :func:`parse_csv_table`."""
    return parse_csv_table(read_table_text(path, section), path, section, decimal, is_header)


def parse_csv_table(
    text: str, path: Path, section: str, decimal: DecimalSeparator | None, is_header: HeaderTest | None
) -> CsvTable:
    """Parse CSV or whitespace-separated text into a table of strings.

    Args:
        text: the contents of the file.
        path: the file, for messages.
        section: the config section that holds ``path`` and ``decimal``, for messages.
        decimal: the decimal separator; None infers it.
        is_header: recognizes the header, so that titles above it can be skipped.

    Raises:
        InputError: for too many rows or malformed CSV.
    """
    if (count := text.count("\n")) > MAX_TABLE_ROWS + 1:
        raise InputError(
            f"got {section}.path {str(path)!r} with {count:,} lines; expected at most {MAX_TABLE_ROWS:,} rows: "
            f"{TABLE_LIMIT.remedy}"
        )
    lines = text.split("\n")
    try:
        first, separator, titled = _find_header(lines, is_header)
        # Blank the skipped lines instead of removing them, to preserve line numbers.
        lines[:first] = [""] * first
        if "#" in text:
            lines = ["" if line.lstrip()[:1] == "#" and not _is_error(line, separator) else line for line in lines]
        rows, line_numbers = _split(lines, separator)
    except csv.Error as error:
        raise InputError(f"got {path}, which is not valid CSV ({error}); expected one value in each column") from error
    notes = (f"{path}: ignored the lines above the header in line {first + 1}",) if titled else ()
    return CsvTable(path, separator, rows, line_numbers, f"{section}.decimal", decimal, notes)


def _find_header(lines: list[str], is_header: HeaderTest | None) -> tuple[int, str, bool]:
    """Return the index of the table's first line, its separator, and whether a title precedes it."""
    filled = (index for index, line in enumerate(lines) if line.lstrip()[:1] not in ("", "#"))
    top = list(islice(filled, _MAX_PREAMBLE))
    declared = _EXCEL_SEPARATOR.fullmatch(lines[top[0]]) if top else None
    top = top[1:] if declared else top
    if not top:
        return len(lines), " ", False
    separators = declared[1] if declared else _SEPARATORS + " "
    for separator in separators:
        for index in top:
            reader = csv.reader([lines[index]], delimiter=separator, skipinitialspace=True)
            cells = tuple(map(str.strip, next(reader)))
            if is_header is not None and is_header(cells):
                return index, separator, index != top[0]
            if sum(cell[:1].isdigit() for cell in cells) > 1 and cells[0][:1].isdigit():
                break  # Data must never be skipped as a title.
    return top[0], next((separator for separator in separators if separator in lines[top[0]]), separators[-1]), False


def _is_error(line: str, separator: str) -> bool:
    """Return whether a line that starts with ``#`` is a row with a spreadsheet error (``#N/A``), not a comment."""
    values = line.split(None if separator == " " else separator)
    return len(values) > 1 and values[0].strip()[1:].isupper()


def _infer_file_decimal(cells: Iterable[str], separator: str) -> DecimalSeparator | None:
    """Infer a file's decimal separator from its unambiguous numbers; return None if that is not possible."""
    numbers = [match for cell in cells if (match := _SEPARATED_NUMBER.fullmatch(normalize_number(cell)))]
    signs = {sign for match in numbers if (sign := _infer_decimal(match[2], match[3] or ""))}
    if len(signs) == 1:
        return signs.pop()
    # Comma- or space-separated files default to a decimal point, unless a number contains a comma.
    plain = not signs and separator in (",", " ") and not any("," in match[2] for match in numbers)
    return "." if plain else None


def _infer_decimal(digits: str, exponent: str) -> DecimalSeparator | None:
    """Return the decimal separator of one number, or None if it could also be a thousands separator.

    >>> [_infer_decimal(digits, "") for digits in ("20,5", "1.234,5", "1,234,567", "0.125", "20,000")]
    [',', ',', '.', '.', None]
    """
    last: DecimalSeparator = "," if digits.rfind(",") > digits.rfind(".") else "."
    other: DecimalSeparator = "." if last == "," else ","
    if other in digits or exponent:
        return last
    if digits.count(last) > 1:
        return other
    return None if _THOUSANDS_GROUPS.fullmatch(digits) else last


def _split(lines: list[str], separator: str) -> tuple[list[Row], list[int]]:
    """Return the nonblank rows and their line numbers."""
    if separator == " ":
        rows = [tuple(line.split()) for line in lines]
        return [row for row in rows if row], [number for number, row in enumerate(rows, start=1) if row]
    # The extra blank line detects an unclosed quote, which would consume it.
    reader = csv.reader(chain(lines, [""]), delimiter=separator, skipinitialspace=True)
    rows, numbers, width, strip = [], [], 0, str.strip
    for cells in reader:
        row = tuple(map(strip, cells))
        if any(row):
            # Some exports end every line with a separator.
            while not row[-1] and len(row) > width:
                row = row[:-1]
            width = width or len(row)
            rows.append(row)
            numbers.append(reader.line_num)
    if numbers and numbers[-1] > len(lines):
        raise csv.Error(f"a quote in line {numbers[-2] + 1 if len(numbers) > 1 else 1} or below is never closed")
    return rows, numbers
