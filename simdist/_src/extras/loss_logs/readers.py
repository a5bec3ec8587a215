"""Readers of logged metrics in CSV, JSON, JSON Lines, Parquet and text logs."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.files.csv_reader import CsvTable, DecimalSeparator, Row, parse_csv_table
from simdist._src.base.files.json_reader import MAX_NESTING_DEPTH, parse_json
from simdist._src.base.files.key_matching import find_key
from simdist._src.base.files.record_readers import is_columnar_file, is_json_lines_name
from simdist._src.base.files.size_limits import LOSS_LIMIT, MAX_TABLE_ROWS
from simdist._src.base.files.text_reader import read_text
from simdist._src.extras.loss_logs.metric_names import is_axis, is_loss
from simdist._src.extras.loss_logs.table import Floats, Integers, LossTable, tabulate_records
from simdist._src.extras.loss_logs.text_log_reader import (
    missing_pattern_error,
    note_cut_number,
    parse_known_log,
    parse_loss_log,
)

#: Rows at each end of a CSV file from which its decimal separator is inferred.
_SAMPLE_ROWS = 200
#: Characters above which a CSV file repays the import of Arrow.
_LARGE_CSV = 1 << 20
_JSON_START = re.compile(r'\s*(?:\{\s*"|\[\s*(?:\{|\[\s*\d))')
_CUT_OFF = "ignored the last line, which is cut off"


def read_loss_table(path: Path, pattern: str | None, axes: Sequence[str]) -> LossTable:
    """Read a file of metrics in the format that its contents indicate.

    Args:
        path: the file.
        pattern: if given, the file is a text log; see
            :func:`simdist._src.extras.loss_logs.text_log_reader.parse_loss_log`.
        axes: the user's names of the step and token columns, which help to find a header.
    """
    if pattern is None and path.is_file() and is_columnar_file(path):
        return _read_parquet(path)
    text = read_text(path, "--losses", "CSV, JSON, TensorBoard or log file", LOSS_LIMIT)
    if not text or text.isspace():
        raise InputError(f"got --losses {str(path)!r}, which is empty; expected at least one step with a loss")
    _check_rows(path, text.count("\n") - 1)
    if pattern is not None:
        return parse_loss_log(text, path, pattern)
    if _JSON_START.match(text) or path.suffix.lower() == ".json" or is_json_lines_name(path.name):
        return _parse_json_lines(text, path) if re.match(r"\s*\{.*\}[^\S\n]*\n\s*\S", text) else _parse_json(text, path)
    log = None if _has_table_header(text, path) else parse_known_log(text, path)
    return log or _parse_large_csv(text, path, axes) or _parse_csv(text, path, axes)


def _has_table_header(text: str, path: Path) -> bool:
    cells = re.split(r"[\s,;]+", text[:1000].lstrip().partition("\n")[0])
    is_header = any(map(is_axis, cells)) and not any(cell[:1].isdigit() or ":" in cell for cell in cells)
    return is_header or path.suffix.lower() in (".csv", ".tsv")


def _check_rows(path: Path, count: int) -> None:
    if count > MAX_TABLE_ROWS:
        raise InputError(
            f"got --losses {str(path)!r} with {count:,} rows; expected at most {MAX_TABLE_ROWS:,}: {LOSS_LIMIT.remedy}"
        )


def _read_parquet(path: Path) -> LossTable:
    import pyarrow
    import pyarrow.parquet

    try:
        with path.open("rb") as file:
            reader = pyarrow.parquet.ParquetFile(file)
            _check_rows(path, reader.metadata.num_rows)
            table = reader.read(use_threads=False)
    except (OSError, pyarrow.ArrowException) as error:
        raise InputError(f"got --losses {str(path)!r}, which cannot be read ({error}); expected Parquet") from error
    names = table.column_names
    return LossTable(
        str(path),
        names,
        table.num_rows,
        lambda name: table.column(names.index(name)).to_pylist(),
        lambda row: f"{path}, row {row + 1}",
    )


def _parse_json(text: str, path: Path) -> LossTable:
    data = parse_json(text, str(path))
    if isinstance(data, dict):
        lists = {key: value for key, value in data.items() if isinstance(value, list)}
        histories = [value for value in lists.values() if value and isinstance(value[0], dict)]
        if (key := find_key("log_history", lists)) is not None:
            data = lists[key]
        elif len(histories) == 1:
            data = histories[0]
        elif not histories and any(map(is_axis, lists)) and len(set(map(len, lists.values()))) == 1:
            data = [dict(zip(lists, row, strict=True)) for row in zip(*lists.values(), strict=True)]
    rows = data if isinstance(data, list) else [data]
    # TensorBoard's JSON download has rows without keys, which start with a Unix time.
    if all(isinstance(row, list) and len(row) == 3 and isinstance(row[0], float) and row[0] > 1e9 for row in rows):
        rows = [{"Step": step, "Value": value} for _, step, value in rows]
    return tabulate_records(rows, str(path))


def _parse_json_lines(text: str, path: Path) -> LossTable:
    lines = text.rstrip().split("\n")
    rows, numbers, notes = [], [], []
    for number, line in enumerate(lines, start=1):
        if line := line.strip():
            try:
                rows.append(_parse_json_line(line, path, number))
                numbers.append(number)
            except InputError:
                if number < len(lines) or line.count("{") <= line.count("}"):
                    raise
                notes.append(_CUT_OFF)
    return replace(tabulate_records(rows, str(path), lambda row: f"{path}, line {numbers[row]}"), notes=notes)


def _parse_json_line(line: str, path: Path, number: int) -> Any:
    """Parse a line, skipping the slow checks of ``parse_json`` if it is flat and has no duplicate keys."""
    try:
        row = json.loads(line)
        if isinstance(row, dict) and line.count('":') == len(row) and line.count("[") < MAX_NESTING_DEPTH:
            return row
    except ValueError, RecursionError:
        pass
    return parse_json(line, f"{path}, line {number}")


def _parse_csv(text: str, path: Path, axes: Sequence[str]) -> LossTable:
    def is_header(cells: Row) -> bool:
        # "step 10 loss 2.5" is a line of a log.
        logged = any(is_axis(a) and re.fullmatch(r"\d[\d/,]*:?", b) for a, b in pairwise(cells))
        return len(cells) > 1 and not logged and any(is_axis(cell) or find_key(cell, axes) for cell in cells)

    is_table = path.suffix.lower() in (".csv", ".tsv")
    notes = []
    last = text[text.rfind("\n") + 1 :]
    if last.count('"') % 2 and text.count('"') % 2:
        text, last = text.removesuffix(last), ""
        notes.append(_CUT_OFF)
    try:
        table = parse_csv_table(text, path, "losses", None, is_header)
    except InputError:
        if is_table:
            raise
        raise missing_pattern_error(text, path) from None
    names, rows, numbers = table.headings, table.rows[1:], table.line_numbers[1:]
    # The lines of a log repeat their labels, which a table has only in its header.
    has_values = rows and len(rows[0]) == len(names) and not any(map(is_axis, set(names) & set(rows[0])))
    if not is_table and not (is_header(names) and has_values):
        raise missing_pattern_error(text, path)
    if rows and last.strip() and len(rows[-1]) < len(names):
        rows = rows[:-1]
        notes.append(_CUT_OFF)
    elif last[-1:] not in ("", '"') and names and is_loss(names[-1]):
        notes += note_cut_number([row[-1] for row in rows[-_SAMPLE_ROWS:]])
    if names in rows:  # A restarted logger writes its header again.
        numbers = [number for number, row in zip(numbers, rows, strict=False) if row != names]
        rows = [row for row in rows if row != names]
    table = replace(table, rows=rows, line_numbers=numbers)
    if set(map(len, rows)) - {len(names)}:
        index = next(index for index, row in enumerate(rows) if len(row) != len(names))
        raise InputError(
            f"{table.locate_row(index)}: got {len(names)} columns but a row of {len(rows[index])}; expected a cell, "
            "which may be empty, for every column"
        )
    table = replace(table, configured_decimal=_infer_decimal(table, names))
    return LossTable(
        str(path),
        names,
        len(rows),
        lambda name: list(map(itemgetter(names.index(name)), rows)),
        table.locate_row,
        [*(note.removeprefix(f"{path}: ") for note in table.notes), *notes],
        lambda cell: table.normalize_cell(cell, str(path)),
        decimal_comma=table.configured_decimal == ",",
    )


def _parse_large_csv(text: str, path: Path, axes: Sequence[str]) -> LossTable | None:
    """Parse a large file of one header and complete rows with Arrow; return None for any other file."""
    header = text[: text.find("\n") + 1]
    separator = "\t" if "\t" in header else ","
    if len(text) < _LARGE_CSV or separator not in header or header[0] == "#":
        return None
    if re.compile(rf"\n(?:[ #]|{re.escape(header)})").search(text) or text.count('"') % 2:
        return None
    import pyarrow
    import pyarrow.csv

    try:
        head = text[:_LARGE_CSV].split("\n")[:-1][:_SAMPLE_ROWS]
        tail = text[-_LARGE_CSV:].split("\n")[1:][-_SAMPLE_ROWS:]
        sample = _parse_csv("\n".join(head + tail), path, axes)
        if not any(sample.names) or sample.locate_row(0) != f"{path}, line 2":
            return None
        keys = list(map(str, range(len(sample.names))))
        table = pyarrow.csv.read_csv(
            pyarrow.BufferReader(text.encode()),
            pyarrow.csv.ReadOptions(column_names=keys, skip_rows=1, use_threads=False),
            pyarrow.csv.ParseOptions(delimiter=separator),
            pyarrow.csv.ConvertOptions(
                column_types=dict.fromkeys(keys, pyarrow.string()), null_values=[""], strings_can_be_null=True
            ),
        )
    except InputError, pyarrow.ArrowException:
        return None  # The general reader accepts more, and reports the line of an error.
    if sample.decimal_comma or table.num_rows != text.count("\n", 0, -1):
        return None

    def get_numbers(name: str) -> tuple[Integers, Floats]:
        column = table.column(sample.names.index(name)).cast(pyarrow.float64()).combine_chunks()
        # to_numpy would import pandas.
        valid = column.is_valid().cast(pyarrow.uint8())
        return np.flatnonzero(np.from_dlpack(valid)), np.array(np.from_dlpack(column.drop_null()))

    return replace(
        sample,
        length=table.num_rows,
        get_cells=lambda name: [cell and cell.strip() for cell in table.column(sample.names.index(name)).to_pylist()],
        get_numbers=get_numbers,
        locate_row=lambda row: f"{path}, line {row + 2}",
    )


def _infer_decimal(table: CsvTable, names: Row) -> DecimalSeparator:
    """Infer the decimal separator from the losses, where ``2,456`` does not mean thousands."""
    columns = [index for index, name in enumerate(names) if is_loss(name)]
    columns = columns or [index for index, name in enumerate(names) if not is_axis(name)]
    sample = [*table.rows[:_SAMPLE_ROWS], *table.rows[-_SAMPLE_ROWS:]]
    cells = tuple(row[index] for row in sample for index in columns)
    text = "".join(cells)
    return replace(table, rows=[cells]).decimal or ("," if text.count(",") > text.count(".") else ".")
