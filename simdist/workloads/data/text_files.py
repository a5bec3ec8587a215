"""Files of text, as bytes: what is text, and how to come from other files to it.

Text is what has no NUL bytes and few other control characters, in UTF-8 or in any encoding that is made of bytes: the
models work on bytes. Everything else is refused by its real reason, unless the format says what it is.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import lzma
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist.files.format_detection import HEAD, byte_order_mark, kind_of
from simdist.machine.limits import check_memory
from simdist.units import format_size
from simdist.workloads.data.token_files import is_shard

Bytes: TypeAlias = "npt.NDArray[np.uint8]"

_CHUNK = 1 << 20
#: control characters that are rare in texts: zlib's list (``doc/txtvsbin.txt``), and the one for deletions
_CONTROLS = np.array([*range(1, 7), *range(14, 26), *range(28, 32), 127])
#: the share of them from which on a file is no text
_MOST_CONTROLS = 0.01

#: name of a compression -> what opens it, and what it is called by :func:`simdist.files.format_detection.kind_of`
COMPRESSIONS: dict[str, tuple[Callable[..., Any], str]] = {
    "gzip": (gzip.open, "compressed by gzip"),
    "bz2": (bz2.open, "compressed by bzip2"),
    "xz": (lzma.open, "compressed by xz"),
}
#: how many times as large as its file a text may be: no text is so dull, but a few megabytes can unfold to terabytes
_MOST_UNFOLDED = 200

#: reasons that more than one place knows
UTF16 = "in UTF-16 or UTF-32"
NULS = "with NUL bytes"
UTF8 = "in UTF-8"
UNMARKED = {name: f"without a byte order mark of {name.upper()}" for name in ("utf-16", "utf-32")}
#: kinds of files in which texts or tokens travel, so that one beside a few texts may well be what is meant
HIDING = frozenset(
    {
        *(NULS, UTF16),
        *(f"compressed by {name}" for name in ("gzip", "bzip2", "xz", "zstd", "lz4")),
    }
)

#: what every text has somewhere; with its bytes swapped each is a character that is in no text
_BLANKS = frozenset(" \n\r")
#: characters that have one among them
_LONG = 64


class NoText(ValueError):
    """A file is no text; ``reason`` says what it is, the message perhaps more."""

    def __init__(self, reason: str, detail: object = None) -> None:
        super().__init__(reason if detail is None else f"{reason}: {detail}")
        self.reason = reason


def read_bytes(path: Path, format: str) -> Bytes:
    """Return a file's text as bytes, uint8 [length], that may be written.

    Args:
        path: the file.
        format: ``text``: bytes as they are, without UTF-8's byte order mark; ``bytes``: whatever there is; one of
            :data:`COMPRESSIONS`; or an encoding, out of which the text is brought to UTF-8.

    Raises:
        NoText: when it is no text, or is not in this format.
        OSError: when it cannot be read.
    """
    size = path.stat().st_size
    # as it is, and as text
    check_memory(2 * size, f"the text {str(path)!r} of {format_size(size)}", "a smaller one, or a file of tokens")
    if format == "bytes":
        return np.fromfile(path, np.uint8)
    if format == "text":
        return _text(np.fromfile(path, np.uint8))
    if format in COMPRESSIONS:
        unfolding, kind = COMPRESSIONS[format]
        with path.open("rb") as file:
            if kind_of(file.read(HEAD)) != kind:
                raise NoText(f"not {kind}")
        try:
            with unfolding(path) as file:
                data = file.read(_MOST_UNFOLDED * size + 1)
        except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
            raise NoText(f"{kind}, but torn", error) from error
        if len(data) > _MOST_UNFOLDED * size:
            raise NoText(f"{kind}, and unfolds to more than {_MOST_UNFOLDED} times its size")
        return _text(_owned(data))
    data = path.read_bytes()
    if (other := kind_of(data[:HEAD])) is not None:
        raise NoText(other)
    try:
        return _text(_owned(_decoded(data, format).removeprefix("\ufeff").encode()))
    except UnicodeError as error:  # halves of characters, which UTF-7 and others let pass
        raise NoText(f"not in {format}", error) from error


def is_text(head: bytes) -> bool:
    """Whether a file that begins so is a text, as far as that tells."""
    try:
        _text(_owned(head))
    except NoText:
        return False
    return True


def _decoded(data: bytes, format: str) -> str:
    """Return a text in an encoding; many take all bytes there are, and make other characters of them.

    Raises:
        NoText: for bytes in another encoding, by which one it is where that is known.
    """
    encoding = codecs.lookup(format).name
    mark = byte_order_mark(data[:HEAD])
    if encoding in UNMARKED and (mark is None or not mark.encoding.startswith(encoding)):
        raise NoText(UNMARKED[encoding])
    try:
        text = data.decode(encoding)
    except UnicodeError as error:
        raise NoText(f"not in {format}", error) from error
    if not encoding.startswith("utf") and not data.isascii() and _decodes(data, "utf-8"):
        raise NoText(UTF8)
    if encoding.startswith("utf-16") and len(text) >= _LONG and _BLANKS.isdisjoint(text):
        for other in ("utf-16-be", "utf-16-le") if b"\0" in data else ("utf-8",):
            if _decodes(data, other) and not _BLANKS.isdisjoint(data.decode(other)):
                raise NoText(UTF8 if other == "utf-8" else f"not in {encoding} but in {other}")
    return text


def _decodes(data: bytes, encoding: str) -> bool:
    try:
        data.decode(encoding)
    except UnicodeError:
        return False
    return True


def _owned(data: bytes) -> Bytes:
    # a copy, as torch tensors may not share read-only memory
    return np.frombuffer(bytearray(data), np.uint8)


def _text(data: Bytes) -> Bytes:
    head = data[:HEAD].tobytes()
    if is_shard(head):
        raise NoText("a file of tokens")
    if (kind := kind_of(head)) is not None:
        raise NoText(kind)
    mark = byte_order_mark(head)
    if mark is not None and mark.encoding != "utf-8":
        raise NoText(UTF16)
    counts: npt.NDArray[Any] = np.zeros(256, np.int64)
    for start in range(0, len(data), _CHUNK):
        counts += np.bincount(data[start : start + _CHUNK], minlength=256)
    if counts[0]:
        raise NoText(NULS)
    if counts[_CONTROLS].sum() > _MOST_CONTROLS * len(data):
        raise NoText("with many control characters")
    return data if mark is None else data[mark.length :]
