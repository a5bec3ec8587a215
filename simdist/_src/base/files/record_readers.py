"""Text extraction from Parquet, Arrow (as saved by Hugging Face ``datasets``), JSON Lines and JSON arrays.

Rows are concatenated, and a newline is appended to each row that lacks one. A text file that ``datasets`` split into
rows is therefore restored whether or not its line endings were kept. Null rows are skipped.
"""

from __future__ import annotations

import io
import json
import re
import unicodedata
from array import array
from collections.abc import Hashable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.files.format_detection import SIGNATURE_BYTES, detect_binary_format
from simdist._src.base.files.json_reader import explain_json_error
from simdist._src.base.files.key_matching import find_key, locate_field
from simdist._src.base.files.text_reader import strip_code_fence
from simdist._src.base.machine.limits import check_memory
from simdist._src.base.settings.units import format_size

#: The setting that selects the text field, for error messages.
_KEY = "workload.field"
_JSON_LINES_SUFFIXES = (".jsonl", ".ndjson")
_TABLE_SUFFIXES = (".parquet", ".arrow")
#: Maximum number of bytes read to detect whether a JSON file contains rows.
_MAX_PROBE_BYTES = 1 << 24
#: Number of rows of each file that are searched for a label.
_MAX_PROBE_ROWS = 100
#: A byte order mark, code fence or comment does not turn a file of rows into plain text.
_PREAMBLE = re.compile(r"\ufeff?\s*(?:(?:```|//|#)[^\r\n]*\s*)*")


class MissingFieldError(InputError):
    """A row that lacks the text field. ``where`` and ``row`` let a caller that knows other layouts explain it."""

    where: str
    row: dict[str, Any]


class RowIndex:
    """The boundaries and labels of the rows that have been read, by file.

    Args:
        candidates: the fields that may hold the label, in order of preference. Dots separate nested keys. If
            None, no labels are recorded.

    Attributes:
        field: the first candidate that a row had, or None.
        columns: the keys of all rows, in order of appearance.
        ends: the offset in the file's text at which each row ends.
        text_ends: the same without the newline that was appended to a row.
        labels: each row's value of ``field``, or None if it has none.
    """

    def __init__(self, candidates: Sequence[str] | None) -> None:
        self.candidates = candidates
        self.field: str | None = None
        self.columns: dict[str, None] = {}
        self.ends: dict[Path | None, array[int]] = {}
        self.text_ends: dict[Path | None, array[int]] = {}
        self.labels: dict[Path | None, list[Hashable]] = {}
        self._distinct: dict[Hashable, Hashable] = {}

    def add(self, path: Path, text_end: int, end: int, row: dict[str, Any]) -> None:
        """Record the next row of a file that has a text."""
        ends = self.ends.setdefault(path, array("q"))
        ends.append(end)
        self.text_ends.setdefault(path, array("q")).append(text_end)
        if self.candidates is None:
            return
        # Searching every row for many candidates would be slow.
        if self.field is None and (len(ends) <= _MAX_PROBE_ROWS or len(self.candidates) == 1):
            self.field = next((name for name in self.candidates if _look_up(row, name) is not None), None)
        label = None if self.field is None else _look_up(row, self.field)
        key = label
        if isinstance(label, list | dict):  # once escaped, two Unicode forms of a string could not be matched
            key = unicodedata.normalize("NFC", json.dumps(label, default=str, ensure_ascii=False))
            label = json.dumps(label, default=str)
        self.labels.setdefault(path, []).append(self._distinct.setdefault(key, label))

    def forget(self, path: Path) -> None:
        """Delete the rows of a file, which is about to be read again."""
        for table in (self.ends, self.text_ends, self.labels):
            table.pop(path, None)

    def select_columns(self, names: Sequence[str]) -> list[str]:
        """Return those of a table's columns that may hold the label."""
        self.columns |= dict.fromkeys(names)
        keys = (find_key(name, names) or find_key(name.partition(".")[0], names) for name in self.candidates or ())
        return [key for key in keys if key is not None]


def _look_up(row: Any, field: str) -> Any:
    found = locate_field(field, row)
    return None if found is None else found[1]


def is_json_lines_name(name: str) -> bool:
    """Return whether a file name has a JSON Lines extension."""
    return name.lower().endswith(_JSON_LINES_SUFFIXES)


def starts_with_json_rows(file: BinaryIO, encoding: str, field: str | None) -> bool:
    """Return whether a ``.json`` file starts with an array of objects or strings, or has one object per line.

    The C4 dataset is an example of the second form.

    Args:
        file: a binary file positioned at its start.
        encoding: the text encoding.
        field: if given, an array counts only if its first row has this field, which excludes metadata files.
    """
    head = _PREAMBLE.sub("", file.read(_MAX_PROBE_BYTES).decode(encoding, "replace"), count=1)
    array = re.match(r'\[\s*(?=[{"])', head)
    if array and field is None:
        return True
    try:
        first, end = json.JSONDecoder().raw_decode(head, array.end() if array else 0)
    except ValueError, RecursionError:
        return False
    if not isinstance(first, dict):
        return False
    if array and field is not None:
        return find_key(field, first) is not None
    return "\n" not in head[:end] and re.match(r"[ \t]*[\r\n]\s*\{", head[end:]) is not None


def is_columnar_file(path: Path) -> bool:
    """Return whether a file is Parquet or Arrow, by signature or by extension (Arrow streams have no signature).

    Raises:
        OSError: if the file cannot be read.
    """
    with path.open("rb") as file:
        return (
            detect_binary_format(file.read(SIGNATURE_BYTES)) in ("a Parquet file", "an Arrow file")
            or path.suffix.lower() in _TABLE_SUFFIXES
        )


def extract_json_text(data: bytes, path: Path, field: str, index: RowIndex | None = None) -> bytearray:
    """Concatenate the text of all rows of JSON Lines, or of a JSON array of objects or strings, as UTF-8.

    Raises:
        InputError: if a row is not an object with a string in ``field``. The message identifies the row.
    """
    return extract_text(iter_json_rows(data, path, field), path, field, index)


def extract_text(rows: Iterable[tuple[str, Any]], path: Path, field: str, index: RowIndex | None) -> bytearray:
    """Concatenate the text of rows, each of which is given with its location."""
    return _concatenate(((_text_of_row(row, where, field), row) for where, row in rows), path, index)


def iter_json_rows(data: bytes, path: Path, field: str) -> Iterator[tuple[str, Any]]:
    """Yield the location and the value of each row. A string in an array becomes the value of ``field``."""
    if re.match(rb"\s*```", data):
        data = strip_code_fence(data.decode("latin-1")).encode("latin-1")  # Latin-1 preserves every byte.
    return _array_rows(data, path, field) if re.match(rb"\s*\[", data) else _line_rows(data, path)


def _array_rows(data: bytes, path: Path, field: str) -> Iterator[tuple[str, Any]]:
    # Unlike JSON Lines, an array is in memory as bytes, as a string and as objects at the same time.
    check_memory(5 * len(data), f"the JSON array {str(path)!r} of {format_size(len(data))}", "JSON Lines or Parquet")
    for number, row in enumerate(_decode(data, str(path), "one array of rows"), start=1):
        yield f"{path}, row {number}", {field: row} if row is None or isinstance(row, str) else row


def _line_rows(data: bytes, path: Path) -> Iterator[tuple[str, Any]]:
    lines = (line for chunk in io.BytesIO(data) for line in chunk.splitlines())
    for number, line in enumerate(lines, start=1):
        if line.startswith(b"{") or line.decode(errors="replace").strip():
            where = f"{path}, line {number}"
            yield where, _decode(line, where, "an object in each line")


def _decode(data: bytes, where: str, expected: str) -> Any:
    try:
        return json.loads(data)
    except UnicodeDecodeError as error:
        raise InputError(
            f"{where}: got invalid JSON ({error}); expected UTF-8, or the encoding as workload.format, such as cp1252"
        ) from error
    except (ValueError, RecursionError) as error:
        raise InputError(f"{where}: got invalid JSON ({explain_json_error(error)}); expected {expected}") from error


def _text_of_row(row: Any, where: str, field: str) -> str | None:
    if not isinstance(row, dict):
        raise InputError(f"{where}: got {type(row).__name__} as JSON; expected an object in each row")
    key = find_key(field, row)
    if key is None:
        raise _missing_field_error(where, field, row)
    text = row[key]
    if text is None or isinstance(text, str):
        return text
    raise _non_string_error(where, key, type(text).__name__)


def extract_columnar_text(path: Path, field: str, index: RowIndex | None = None) -> bytearray:
    """Concatenate the strings in one column of a Parquet or Arrow file as UTF-8.

    Raises:
        InputError: if the file is corrupt, or the column is missing or does not contain strings.
    """
    import pyarrow

    try:
        return _concatenate(_read_column(path, field, index), path, index)
    except (OSError, UnicodeError, pyarrow.ArrowException) as error:
        reason = str(error).partition("\n")[0][:200]
        raise InputError(
            f"got {str(path)!r}, which cannot be read as Parquet or Arrow ({reason}); expected a complete file (a "
            "small file may be a Git LFS pointer)"
        ) from error


def _read_column(path: Path, field: str, index: RowIndex | None) -> Iterator[tuple[str | None, Any]]:
    """Yield each row's text, and its fields that ``index`` needs."""
    import pyarrow
    import pyarrow.parquet

    with path.open("rb") as file:
        head = file.read(SIGNATURE_BYTES)
        file.seek(0)
        batches: Iterable[Any]
        if head.startswith(b"PAR1") or path.suffix.lower() == ".parquet":
            table = pyarrow.parquet.ParquetFile(file)
            field = _find_column(path, field, table.schema_arrow, table.iter_batches(batch_size=1))
            extra = [] if index is None else index.select_columns(table.schema_arrow.names)
            batches = table.iter_batches(columns=list(dict.fromkeys([field, *extra])))
        elif head.startswith(b"ARROW1"):
            table = pyarrow.ipc.open_file(file)
            batches = (table.get_batch(i) for i in range(table.num_record_batches))
            field = _find_column(path, field, table.schema, batches)
        else:
            table = pyarrow.ipc.open_stream(file)
            batches = table
            field = _find_column(path, field, table.schema, batches)
        for batch in batches:
            texts = batch.column(field).to_pylist()
            extra = [] if index is None else index.select_columns(batch.schema.names)
            yield from zip(texts, batch.select(extra).to_pylist() if extra else [{}] * len(texts), strict=True)


def _find_column(path: Path, field: str, schema: Any, batches: Iterable[Any]) -> str:
    """Return the name of the text column as the schema spells it. ``batches`` is read only for an error message."""
    field = find_key(field, schema.names) or field
    types = {column.name: str(column.type) for column in schema}
    if field not in types:
        rows = (row for batch in batches for row in batch.slice(0, 1).to_pylist())
        raise _missing_field_error(str(path), field, next(rows, dict.fromkeys(types)))
    if schema.names.count(field) > 1:
        raise InputError(f"{path}: got {schema.names.count(field)} columns {field!r}; expected one")
    # Dictionary-encoded columns have the type dictionary<values=string, ...>.
    if not re.match(r"(dictionary<values=)?(large_)?string\b", types[field]):
        raise _non_string_error(str(path), field, types[field])
    return field


def _concatenate(rows: Iterable[tuple[str | None, Any]], path: Path, index: RowIndex | None) -> bytearray:
    buffer = bytearray()
    checked = 0
    if index is not None:
        index.forget(path)  # a file can be listed both for training and for validation
    for text, row in rows:
        if index is not None and not row.keys() <= index.columns.keys():
            index.columns |= dict.fromkeys(row)
        if text is None:
            continue
        try:
            buffer += text.encode()
        except UnicodeError as error:  # JSON can contain unpaired surrogates.
            raise InputError(
                f"got a string in {str(path)!r} that is not valid Unicode ({error}); expected valid Unicode"
            ) from error
        text_end = len(buffer)
        if not text.endswith("\n"):
            buffer += b"\n"
        if index is not None:
            index.add(path, text_end, len(buffer), row)
        # Check at each doubling, because a small file can decompress to any size.
        if len(buffer) > 2 * checked + (1 << 24):
            checked = len(buffer)
            check_memory(2 * checked, f"{str(path)!r} with more than {format_size(checked)} of text", "fewer rows")
    return bytearray() if buffer.isspace() else buffer


def _missing_field_error(where: str, field: str, row: dict[str, Any]) -> MissingFieldError:
    names = join_first(list(row), 20) or "none"
    error = MissingFieldError(f"{where}: got no field {field!r} among {names}; expected it in every row")
    error.where = where
    error.row = row
    return error


def _non_string_error(where: str, field: str, kind: str) -> InputError:
    return InputError(
        f"{where}: got {kind} in the field {field!r}; expected a string: select another field with {_KEY}"
    )


def read_arrow_file(path: Path) -> Any:
    """Return the memory-mapped table of a file in Arrow's random-access format, or None for any other format."""
    import pyarrow

    with path.open("rb") as file:
        if not file.read(SIGNATURE_BYTES).startswith(b"ARROW1"):
            return None
    return pyarrow.ipc.open_file(pyarrow.memory_map(str(path))).read_all()


def list_columns(path: Path) -> list[str]:
    """Return the column names of a Parquet or Arrow file, or none if it cannot be read."""
    import pyarrow
    import pyarrow.parquet

    try:
        if (table := read_arrow_file(path)) is not None:
            return list(table.schema.names)
        with path.open("rb") as file:
            streamed = path.suffix.lower() == ".arrow"
            return list((pyarrow.ipc.open_stream(file).schema if streamed else pyarrow.parquet.read_schema(file)).names)
    except OSError, UnicodeError, pyarrow.ArrowException:
        return []
