"""Reading of user text files in UTF-8 or in the encoding given by a byte order mark."""

from __future__ import annotations

import json
import re
from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.files.format_detection import SIGNATURE_BYTES, detect_binary_format
from simdist._src.base.files.size_limits import YAML_LIMIT, SizeLimit
from simdist._src.base.machine.limits import check_memory
from simdist._src.base.settings.units import format_size


def strip_code_fence(text: str) -> str:
    """Remove a Markdown code fence that encloses the whole string, preserving line numbers."""
    opening = re.match(r"(\s*)```\w*[ \t]*(?=[\r\n])", text)
    return opening[1] + text[opening.end() :].rstrip().removesuffix("```") if opening else text


def read_text(path: Path, what: str, kind: str, limit: SizeLimit = YAML_LIMIT, *, errors: str = "strict") -> str:
    """Read a text file, removing any byte order mark and converting line endings to ``\\n``.

    Windows programs often write UTF-8 with a byte order mark, and Excel's "Unicode text" is UTF-16 with one. Files
    without a mark must be UTF-8; other encodings are not guessed.

    Args:
        path: the file.
        what: the setting that specifies the file, for messages.
        kind: the expected file type for messages, such as ``CSV file``.
        limit: the maximum accepted size.
        errors: as in ``bytes.decode``. ``replace`` suits files of which only the ASCII characters matter.

    Raises:
        InputError: if the file is missing, unreadable, too large, compressed, binary or in another encoding.
    """
    got = f"got {what} {str(path)!r}, which cannot be read"
    if not path.exists():
        raise InputError(f"{got}: it does not exist; expected a {kind}")
    if not path.is_file():
        raise InputError(f"{got}: it is {'a folder' if path.is_dir() else 'not a regular file'}; expected a {kind}")
    size = path.stat().st_size
    # The file is in memory as bytes, as a string and as a list of lines.
    check_memory(4 * size, f"{what} {str(path)!r} of {format_size(size)}", f"a smaller {kind}")
    limit.check(path, what)
    try:
        data = path.read_bytes()
    except OSError as error:
        raise InputError(f"{got} ({error.strerror}); expected a {kind}") from error
    encoding = json.detect_encoding(data)  # as given by the byte order mark
    if b"\0" in data and encoding not in ("utf-8-sig", "utf-16", "utf-32"):
        raise _describe_other_data(data, got, kind, "it contains NUL bytes")
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        cause = f"byte 0x{error.object[error.start]:02x} in line {line} is not valid {error.encoding.upper()}"
        raise _describe_other_data(data, got, kind, cause) from error
    return strip_code_fence(text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text)


def _describe_other_data(data: bytes, got: str, kind: str, cause: str) -> InputError:
    """Return the error for a file that is not text, which names its format if that is known."""
    if (format := detect_binary_format(data[:SIGNATURE_BYTES])) is not None:
        return InputError(f"{got}: it is not a {kind} (it is {format}); expected UTF-8 text")
    return InputError(f"{got}: it is not a {kind} ({cause}); expected UTF-8 text: save the file as UTF-8")
