"""Texts in files of rows: Parquet, Arrow as Hugging Face's ``datasets`` saves it, JSON Lines and JSON arrays.

Each text ends its line: where one has no line feed at its end, it gets one. So the rows that ``datasets`` makes of a
text file, with or without the ends of its lines, are that file again. Rows without a text (null) do not count.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from simdist.errors import InputError, suggest
from simdist.files.format_detection import HEAD, kind_of
from simdist.files.json_reader import explain_json_error
from simdist.files.key_matching import find_key
from simdist.files.text_reader import strip_code_fence
from simdist.machine.limits import check_memory
from simdist.units import format_size

#: the setting that names the field, for messages
_KEY = "workload.field"
_LINES = (".jsonl", ".ndjson")
_TABLES = (".parquet", ".arrow")
#: a first line of JSON that is longer is not read to tell what a file is
_LONGEST = 1 << 24
#: A byte order mark, code fence or comment does not turn a file of rows into plain text.
_PREAMBLE = re.compile(r"\ufeff?\s*(?:(?:```|//|#)[^\r\n]*\s*)*")


def has_lines(name: str) -> bool:
    """Whether a file is called as lines of JSON are, each of them an object."""
    return name.lower().endswith(_LINES)


def begins_with_rows(file: BinaryIO, encoding: str, field: str | None) -> bool:
    """Whether a ``.json`` file starts with an array of objects or strings, or with one object per line, as C4 does.

    Args:
        file: open at its start.
        encoding: the text encoding.
        field: if given, an array counts only if its first row has this field. Folders also hold arrays of metadata.
    """
    head = _PREAMBLE.sub("", file.read(_LONGEST).decode(encoding, "replace"), count=1)
    array = re.match(r'\[\s*(?=[{"])', head)
    if array and field is None:
        return True
    try:
        first, end = json.JSONDecoder().raw_decode(head, array.end() if array else 0)
    except (ValueError, RecursionError):
        return False
    if not isinstance(first, dict):
        return False
    if array and field is not None:
        return find_key(field, first) is not None
    return "\n" not in head[:end] and re.match(r"[ \t]*[\r\n]\s*\{", head[end:]) is not None


def is_table(path: Path) -> bool:
    """Whether a file is Parquet or Arrow, or is called so: Arrow's streams have no mark.

    Raises:
        OSError: when it cannot be read.
    """
    with path.open("rb") as file:
        return kind_of(file.read(HEAD)) in ("a Parquet file", "an Arrow file") or path.suffix.lower() in _TABLES


def texts_of_json(data: bytes, path: Path, field: str) -> bytearray:
    """Return the texts in JSON Lines, or in a JSON array of objects or strings, in UTF-8.

    Raises:
        InputError: naming the line or row that is not an object with a string in this field.
    """
    if re.match(rb"\s*```", data):
        data = strip_code_fence(data.decode("latin-1")).encode("latin-1")  # Latin-1 preserves every byte.
    rows = _array_rows(data, path, field) if re.match(rb"\s*\[", data) else _line_rows(data, path)
    return _joined((_text_of_row(row, where, field) for where, row in rows), path)


def _array_rows(data: bytes, path: Path, field: str) -> Iterator[tuple[str, Any]]:
    # Unlike lines, an array is held as bytes, as a string and as objects at once.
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
            f"{where}: got no JSON ({error}); expected UTF-8, or the encoding as workload.format, such as cp1252"
        ) from error
    except (ValueError, RecursionError) as error:
        raise InputError(f"{where}: got no JSON ({explain_json_error(error)}); expected {expected}") from error


def _text_of_row(row: Any, where: str, field: str) -> str | None:
    if not isinstance(row, dict):
        raise InputError(f"{where}: got {type(row).__name__} as JSON; expected an object in each row")
    key = find_key(field, row)
    if key is None:
        raise _missing(where, field, row, [key for key, value in row.items() if isinstance(value, str)])
    text = row[key]
    if text is None or isinstance(text, str):
        return text
    raise _no_text(where, key, type(text).__name__)


def texts_of_table(path: Path, field: str) -> bytearray:
    """Return the texts in a column of a Parquet or Arrow file, in UTF-8.

    Raises:
        InputError: for a torn file, and a column that is missing or holds something else.
    """
    import pyarrow

    try:
        return _joined(_column(path, field), path)
    except (OSError, UnicodeError, pyarrow.ArrowException) as error:
        reason = str(error).partition("\n")[0][:200]
        raise InputError(
            f"got {str(path)!r}, which cannot be read as Parquet or Arrow ({reason}); expected a whole file (a small "
            "one may be Git LFS's note of where the data are)"
        ) from error


def _column(path: Path, field: str) -> Iterator[str | None]:
    import pyarrow
    import pyarrow.parquet

    with path.open("rb") as file:
        head = file.read(HEAD)
        file.seek(0)
        batches: Iterable[Any]
        if head.startswith(b"PAR1") or path.suffix.lower() == ".parquet":
            table = pyarrow.parquet.ParquetFile(file)
            field = _find_column(path, field, table.schema_arrow)
            batches = table.iter_batches(columns=[field])
        elif head.startswith(b"ARROW1"):
            table = pyarrow.ipc.open_file(file)
            field = _find_column(path, field, table.schema)
            batches = (table.get_batch(i) for i in range(table.num_record_batches))
        else:
            table = pyarrow.ipc.open_stream(file)
            field = _find_column(path, field, table.schema)
            batches = table
        for batch in batches:
            yield from batch.column(field).to_pylist()


def _find_column(path: Path, field: str, schema: Any) -> str:
    """Return the name of the text column as the schema spells it."""
    field = find_key(field, schema.names) or field
    kinds = {one.name: str(one.type) for one in schema}
    # repeated ones are stored once, as dictionary<values=string, ...>
    texts = [name for name, kind in kinds.items() if re.match(r"(dictionary<values=)?(large_)?string\b", kind)]
    if field not in kinds:
        raise _missing(str(path), field, kinds, texts)
    if schema.names.count(field) > 1:
        raise InputError(f"{path}: got {schema.names.count(field)} columns {field!r}; expected one")
    if field not in texts:
        raise _no_text(str(path), field, kinds[field])
    return field


def _joined(texts: Iterable[str | None], path: Path) -> bytearray:
    found = bytearray()
    checked = 0
    for text in texts:
        if text is None:
            continue
        try:
            found += text.encode()
        except UnicodeError as error:  # half a character, as JSON can have it
            raise InputError(f"got a text in {str(path)!r} that is no Unicode ({error}); expected one") from error
        if not text.endswith("\n"):
            found += b"\n"
        if len(found) > 2 * checked + (1 << 24):  # as often as it doubles: a small file can unfold to any size
            checked = len(found)
            check_memory(2 * checked, f"{str(path)!r} with texts of more than {format_size(checked)}", "fewer rows")
    return bytearray() if found.isspace() else found


def _missing(where: str, field: str, there: Iterable[str], texts: list[str]) -> InputError:
    instead = f"{_KEY}: {' or '.join(texts[:3])}" if texts else "a field with a text"
    return InputError(
        f"{where}: got no field {field!r} among {', '.join(there) or 'none'}; expected {instead}."
        f"{suggest(field, texts)}"
    )


def _no_text(where: str, field: str, kind: str) -> InputError:
    return InputError(f"{where}: got {kind} in the field {field!r}; expected a text: name another one by {_KEY}")
