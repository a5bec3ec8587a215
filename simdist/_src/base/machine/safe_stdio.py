"""Standard output and error streams whose write failures never abort a run.

With a closed pipe (``simdist sweep ... | head -1``), a full disk behind ``2> log`` or a closed descriptor (``>&-``),
any print would raise in the middle of a run. These streams drop the output instead.
"""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from typing import Any

from simdist._src.base.errors import RunError
from simdist._src.base.url_redaction import redact

#: Descriptors on which a write failed for lack of disk space.
_full_descriptors: set[int] = set()


class _SafeWriter(io.RawIOBase):
    """Raw writer that redirects its file descriptor to the null device after the first failed write."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: Any) -> int:
        try:
            return os.write(self._descriptor, data)
        except BlockingIOError:  # a non-blocking pipe is full
            select.select([], [self._descriptor], [])
            return 0
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                _full_descriptors.add(self._descriptor)
            _redirect_to_devnull(self._descriptor)
            return len(data)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)


class _RedactingStream(io.TextIOWrapper):
    """Text stream that masks credentials in URLs, including those in usage errors and third-party logs."""

    def write(self, text: str, /) -> int:
        super().write(redact(text))
        return len(text)


def install_safe_streams() -> None:
    """Replace ``sys.stdout`` and ``sys.stderr`` with streams that ignore write failures."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # Otherwise the next opened file would reuse the closed descriptor and receive the printed output.
            _redirect_to_devnull(descriptor)
    sys.stdin = sys.stdin or open(0, encoding="utf-8", closefd=False)  # noqa: SIM115  # it stays open like the others
    sys.stdout = _make_safe_stream(sys.stdout, 1)
    sys.stderr = _make_safe_stream(sys.stderr, 2)


def check_stdout_complete() -> None:
    """Flush standard output and check that a full disk has not truncated it; a closed pipe is not an error.

    Raises:
        RunError: if the disk behind standard output was full.
    """
    sys.stdout.flush()
    if 1 in _full_descriptors:
        raise RunError("standard output is truncated because its disk is full; the result folders are complete")


def _make_safe_stream(stream: Any, descriptor: int) -> io.TextIOWrapper:
    encoding = getattr(stream, "encoding", None) or "utf-8"
    raw = _SafeWriter(descriptor)
    # Escape characters that the encoding lacks, such as table borders, instead of raising.
    return _RedactingStream(
        io.BufferedWriter(raw), encoding, errors="backslashreplace", line_buffering=descriptor == 2 or raw.isatty()
    )


def _redirect_to_devnull(descriptor: int) -> None:
    devnull = os.open(os.devnull, os.O_RDWR)
    if devnull != descriptor:
        os.dup2(devnull, descriptor)
        os.close(devnull)
