"""Reading of text files as bytes, with decompression, transcoding and detection of binary files.

A file counts as text if it has no NUL bytes and few other control characters. Any byte-oriented encoding is accepted,
since the models operate on bytes. Other files are rejected with a specific reason, unless the ``format`` setting says
how to read them (``gzip``, ``utf-16``, ``bytes``).
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import json
import lzma
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist._src.base.files.format_detection import SIGNATURE_BYTES, detect_binary_format
from simdist._src.base.machine.limits import check_memory
from simdist._src.base.settings.units import format_size
from simdist._src.models.data.token_files import has_shard_header

Bytes: TypeAlias = "npt.NDArray[np.uint8]"

_CHUNK = 1 << 20
#: Control characters that are rare in text: zlib's list (``doc/txtvsbin.txt``) plus DEL.
_CONTROLS = np.array([*range(1, 7), *range(14, 26), *range(28, 32), 127])
#: Maximum fraction of these control characters in a text file.
_MAX_CONTROL_FRACTION = 0.01

#: Format name -> (open function, description returned by
#: :func:`simdist._src.base.files.format_detection.detect_binary_format`).
COMPRESSIONS: dict[str, tuple[Callable[..., Any], str]] = {
    "gzip": (gzip.open, "compressed by gzip"),
    "bz2": (bz2.open, "compressed by bzip2"),
    "xz": (lzma.open, "compressed by xz"),
}
#: Maximum compression ratio. Real text stays below it, while a decompression bomb can expand megabytes to terabytes.
_MAX_COMPRESSION_RATIO = 200

#: Rejection reasons that callers compare against.
UTF16_REASON = "in UTF-16 or UTF-32"
NUL_BYTES_REASON = "with NUL bytes"
UTF8_REASON = "in UTF-8"
MISSING_BOM_REASONS = {name: f"without a {name.upper()} byte order mark" for name in ("utf-16", "utf-32")}
#: Rejection reasons that suggest a file holds text or tokens in another format, and may be the intended data.
POSSIBLE_DATA_REASONS = frozenset(
    {
        *(NUL_BYTES_REASON, UTF16_REASON),
        *(f"compressed by {name}" for name in ("gzip", "bzip2", "xz", "zstd", "lz4")),
    }
)

#: Whitespace found in any real text. Its absence from decoded UTF-16 suggests the wrong byte order.
_BLANKS = frozenset(" \n\r")
#: Minimum number of characters for which whitespace is expected.
_MIN_CHARS_FOR_BLANKS = 64


class NotTextError(ValueError):
    """Error for a file that is not text. ``reason`` is a short category, and the message may add detail."""

    def __init__(self, reason: str, detail: object = None) -> None:
        super().__init__(reason if detail is None else f"{reason}: {detail}")
        self.reason = reason


def read_text_bytes(path: Path, format: str) -> Bytes:
    """Return a file's text as a 1-D uint8 array.

    Args:
        path: The file to read.
        format: ``text`` (unchanged, minus a UTF-8 byte order mark), ``bytes`` (any content), a key of
            :data:`COMPRESSIONS`, or an encoding to convert to UTF-8.

    Raises:
        NotTextError: If the file is not text or does not match the format.
        OSError: If the file cannot be read.
    """
    size = path.stat().st_size
    if format == "text" and size > _CHUNK and not (head := np.fromfile(path, np.uint8, _CHUNK)).all():
        _check_text(head)  # reject raw tokens by their NUL bytes, since they may not fit in memory
    # The raw and the decoded data are in memory at the same time.
    check_memory(2 * size, f"the text file {str(path)!r} of {format_size(size)}", "a smaller file, or a token file")
    if format == "bytes":
        return np.fromfile(path, np.uint8)
    if format == "text":
        return _check_text(np.fromfile(path, np.uint8))
    if format in COMPRESSIONS:
        open_compressed, kind = COMPRESSIONS[format]
        with path.open("rb") as file:
            if detect_binary_format(file.read(SIGNATURE_BYTES)) != kind:
                raise NotTextError(f"not {kind}")
        try:
            with open_compressed(path) as file:
                data = file.read(_MAX_COMPRESSION_RATIO * size + 1)
        except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
            raise NotTextError(f"{kind}, but truncated or corrupt", error) from error
        if len(data) > _MAX_COMPRESSION_RATIO * size:
            raise NotTextError(f"{kind}, and expands to more than {_MAX_COMPRESSION_RATIO} times its size")
        return _check_text(_to_array(data))
    data = path.read_bytes()
    if (other := detect_binary_format(data[:SIGNATURE_BYTES])) is not None:
        raise NotTextError(other)
    try:
        return _check_text(_to_array(_decode(data, format).removeprefix("\ufeff").encode()))
    except UnicodeError as error:  # lone surrogates, which UTF-7 and some other decoders allow
        raise NotTextError(f"not in {format}", error) from error


def is_text(head: bytes) -> bool:
    """Return whether the first bytes of a file look like text."""
    try:
        _check_text(_to_array(head))
    except NotTextError:
        return False
    return True


def _decode(data: bytes, format: str) -> str:
    """Decode ``data``, with extra checks because many codecs accept any bytes and silently produce wrong characters.

    Raises:
        NotTextError: If the data is in another encoding. The reason names that encoding if it is known.
    """
    encoding = codecs.lookup(format).name
    if encoding in MISSING_BOM_REASONS and json.detect_encoding(data) != encoding:
        raise NotTextError(MISSING_BOM_REASONS[encoding])
    try:
        text = data.decode(encoding)
    except UnicodeError as error:
        raise NotTextError(f"not in {format}", error) from error
    if not encoding.startswith("utf") and not data.isascii() and _decodes(data, "utf-8"):
        raise NotTextError(UTF8_REASON)
    if encoding.startswith("utf-16") and len(text) >= _MIN_CHARS_FOR_BLANKS and _BLANKS.isdisjoint(text):
        for other in ("utf-16-be", "utf-16-le") if b"\0" in data else ("utf-8",):
            if _decodes(data, other) and not _BLANKS.isdisjoint(data.decode(other)):
                raise NotTextError(UTF8_REASON if other == "utf-8" else f"not in {encoding} but in {other}")
    return text


def _decodes(data: bytes, encoding: str) -> bool:
    try:
        data.decode(encoding)
    except UnicodeError:
        return False
    return True


def _to_array(data: bytes) -> Bytes:
    return np.frombuffer(data, np.uint8)


def _check_text(data: Bytes) -> Bytes:
    head = data[:SIGNATURE_BYTES].tobytes()
    if has_shard_header(head):
        raise NotTextError("a token file")
    if (kind := detect_binary_format(head)) is not None:
        raise NotTextError(kind)
    encoding = json.detect_encoding(head)
    if encoding in ("utf-16", "utf-32"):
        raise NotTextError(UTF16_REASON)
    counts: npt.NDArray[Any] = np.zeros(256, np.int64)
    for start in range(0, len(data), _CHUNK):
        counts += np.bincount(data[start : start + _CHUNK], minlength=256)
    if counts[0]:
        raise NotTextError(NUL_BYTES_REASON)
    if counts[_CONTROLS].sum() > _MAX_CONTROL_FRACTION * len(data):
        raise NotTextError("with many control characters")
    return data[len(codecs.BOM_UTF8) :] if encoding == "utf-8-sig" else data
