"""Values of the corpus ``format`` setting, and decoding of one text or tabular file in a given format.

=================  ====================================================================================================
``format``         Files that are read
=================  ====================================================================================================
``auto``           plain text, text in tabular files (Parquet, Arrow, JSON), or token files with a header (``.npy``,
                   llm.c shards, TinyLlama's chunks)
``text``           plain text only, unparsed
``rows``           text in tabular files only, including CSV and TSV files that are named directly or by a glob
``tokens``         token files with a header only
``bytes``          every file, as raw bytes
``uint16``, ...    raw little-endian ``uint16``, ``uint32``, ``int32`` or ``int64``; in a folder, only ``*.bin``,
                   ``*.npy`` and ``*.ds``
``gzip``, ...      compressed text: ``gzip``, ``bz2``, ``xz``
an encoding        text in any encoding that Python supports (``utf-16``, ``latin-1``), converted to UTF-8
=================  ====================================================================================================
"""

from __future__ import annotations

import lzma
import zlib
from pathlib import Path

import numpy as np

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.record_readers import (
    RowIndex,
    extract_columnar_text,
    extract_json_text,
    extract_text,
    is_columnar_file,
    is_json_lines_name,
    starts_with_json_rows,
)
from simdist._src.base.files.table_reader import DELIMITERS, iter_table_rows
from simdist._src.models.data.raw_tokens import RAW_FORMATS
from simdist._src.models.data.text_files import (
    COMPRESSIONS,
    MISSING_BOM_REASONS,
    NUL_BYTES_REASON,
    UTF8_REASON,
    UTF16_REASON,
    Bytes,
    read_text_bytes,
)

#: Default name of the text column in tabular files.
DEFAULT_TEXT_FIELD = "text"

#: Why a file in a folder is not read as raw tokens.
UNUSUAL_SUFFIX_REASON = "not named .bin, .npy or .ds"

_FORMATS = ("auto", "text", "rows", "tokens", "bytes", *RAW_FORMATS, *COMPRESSIONS)


def check_format(format: str) -> str:
    """Return ``format`` if it is a known corpus format or text encoding.

    Raises:
        InputError: If the format is unknown.
    """
    if format in _FORMATS:
        return format
    try:
        "".encode(format)
    except LookupError, UnicodeError, ValueError:
        raise InputError(
            f"got the format {format!r}; expected one of {', '.join(_FORMATS)}, or an encoding such as utf-16."
            f"{suggest(format, _FORMATS)}"
        ) from None
    return format


def has_rows(path: Path, format: str, field: str, whole: bool) -> bool:
    """Return whether to read a file as a table (Parquet, Arrow, JSON rows) with its text in the column ``field``.

    ``whole`` is true if the user specified the file's entire folder instead of the file or a glob pattern.
    """
    encoded = format not in _FORMATS
    if format == "rows" and not whole:
        return True
    if not encoded and format not in ("auto", "rows", *COMPRESSIONS):
        return False
    name, opening = (path.stem, COMPRESSIONS[format][0]) if format in COMPRESSIONS else (path.name, open)
    if is_json_lines_name(name):
        return True
    try:
        if name.lower().endswith(".json"):
            with opening(path, "rb") as file:
                return starts_with_json_rows(file, format if encoded else "utf-8", field if whole else None)
        return format in ("auto", "rows") and is_columnar_file(path)
    except OSError, EOFError, ValueError, zlib.error, lzma.LZMAError:
        return False  # the error is reported when the file is read


def read_corpus_text(path: Path, format: str, field: str, rows: bool, index: RowIndex | None = None) -> Bytes:
    """Return the text of a plain or tabular file as bytes, and add its rows to ``index``."""
    if rows and format not in COMPRESSIONS and is_columnar_file(path):
        return np.frombuffer(extract_columnar_text(path, field, index), np.uint8)
    if rows and path.suffix.lower() in DELIMITERS:
        return np.frombuffer(extract_text(iter_table_rows(path), path, field, index), np.uint8)
    data = read_text_bytes(path, "text" if format in ("auto", "rows") else format)
    return np.frombuffer(extract_json_text(data.tobytes(), path, field, index), np.uint8) if rows else data


def suggest_remedy(reason: str) -> str:
    """Return the remedy to suggest for a file that was rejected as text for ``reason``."""
    for format, (_, kind) in COMPRESSIONS.items():
        if reason == kind:
            return f"a text file, or workload.format: {format}"
    for encoding, unmarked in MISSING_BOM_REASONS.items():
        if reason == unmarked:
            return f"workload.format: {encoding}-le or {encoding}-be to match its byte order, or text if it is in UTF-8"
    if reason == UNUSUAL_SUFFIX_REASON:
        return "a pattern that matches the token files, such as file:PATH/*.tokens"
    if reason == UTF8_REASON:
        return "workload.format: text"
    if reason in ("a Parquet file", "an Arrow file"):
        return "workload.format: rows, which reads its text column"
    raw_bytes = "workload.format: bytes to train on its raw bytes"
    if reason == UTF16_REASON:
        return f"text in a byte-oriented encoding such as UTF-8, or workload.format: utf-16 or utf-32, or {raw_bytes}"
    if reason == NUL_BYTES_REASON:
        tokens = "workload.format: uint16 if it holds raw tokens like nanoGPT's train.bin (or uint32, int32, int64)"
        text = "utf-16-le or another encoding if it is text"
        return f"{tokens}, {text}, or {raw_bytes}"
    return f"a text file, or {raw_bytes}"
