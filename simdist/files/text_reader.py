"""A user's text file as a text: in UTF-8, or in what its byte order mark says; the mark is no part of it."""

from __future__ import annotations

import re
from pathlib import Path

from simdist.errors import InputError
from simdist.files.format_detection import HEAD, byte_order_mark, kind_of
from simdist.files.size_limits import YAML_LIMIT, SizeLimit
from simdist.machine.limits import check_memory
from simdist.units import format_size


def strip_code_fence(text: str) -> str:
    """Remove a Markdown code fence around a whole text, keeping the line numbers."""
    opening = re.match(r"(\s*)```\w*[ \t]*(?=[\r\n])", text)
    return opening[1] + text[opening.end() :].rstrip().removesuffix("```") if opening else text


def read_text(path: Path, what: str, kind: str, limit: SizeLimit = YAML_LIMIT) -> str:
    """Return the text of a file, without byte order mark and with ``\\n`` at the end of every line.

    Windows' programs begin UTF-8 with a mark, and Excel's "Unicode text" is UTF-16 with one. Another encoding says
    nothing of itself, so nothing is guessed.

    Args:
        path: the file.
        what: the key that names it, for messages.
        kind: what it should be, such as ``CSV file``.
        limit: the largest size accepted.

    Raises:
        InputError: for a file that is missing, unreadable, too large, compressed, binary or in another encoding.
    """
    got = f"got {what} {str(path)!r}, which cannot be read"
    if not path.exists():
        raise InputError(f"{got}: it does not exist; expected a {kind}")
    if not path.is_file():
        raise InputError(f"{got}: it is {'a folder' if path.is_dir() else 'no regular file'}; expected a {kind}")
    size = path.stat().st_size
    # its bytes, its text, and its lines
    check_memory(4 * size, f"{what} {str(path)!r} of {format_size(size)}", f"a smaller {kind}")
    limit.check(path, what)
    try:
        data = path.read_bytes()
    except OSError as error:
        raise InputError(f"{got} ({error.strerror}); expected a {kind}") from error
    mark = byte_order_mark(data)
    problem = None
    if (format := kind_of(data[:HEAD])) is not None:
        problem = f"it is {format}"
    elif mark is None and b"\0" in data:
        problem = "it holds NUL bytes"
    if problem is not None:
        raise InputError(f"{got}: it is no {kind} ({problem}); expected a text in UTF-8")
    encoding, start = ("utf-8", 0) if mark is None else mark
    try:
        text = data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: start + error.start].decode(encoding, "ignore").count("\n") + 1
        byte = data[start + error.start]
        raise InputError(
            f"{got}: it is no {kind} (byte 0x{byte:02x} in line {line} is no {encoding.upper()}); expected a text in "
            "UTF-8: save it anew in that encoding"
        ) from error
    return strip_code_fence(text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text)
