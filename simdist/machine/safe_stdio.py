"""Standard output and error that never end the work: whoever reads them may go away, and their disk may be full.

A closed pipe (``simdist sweep ... | head -1``), a full disk behind ``2> log`` and a descriptor that was closed from the
start (``>&-``) make every print raise, somewhere in the middle of a run. Here what cannot be written is dropped.
"""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from typing import Any

from simdist.credentials import redact
from simdist.errors import RunError

#: descriptors behind which there was no room
_full: set[int] = set()


class _Patient(io.RawIOBase):
    """A descriptor for writing; from the first failure on, it and all who share it write to nowhere."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: Any) -> int:
        try:
            return os.write(self._descriptor, data)
        except BlockingIOError:  # a pipe that does not wait by itself, and is full
            select.select([], [self._descriptor], [])
            return 0
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                _full.add(self._descriptor)
            _to_nowhere(self._descriptor)
            return len(data)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)


class _RedactingStream(io.TextIOWrapper):
    """Masks credentials in URLs, including those in usage errors and third-party logs."""

    def write(self, text: str, /) -> int:
        super().write(redact(text))
        return len(text)


def print_patiently() -> None:
    """Let standard output and error outlive their readers, from here to the end of the process."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # closed: the next file that is opened would get its number, and whatever is printed
            _to_nowhere(descriptor)
    sys.stdin = sys.stdin or open(0, encoding="utf-8", closefd=False)  # noqa: SIM115  # it stays open like the others
    sys.stdout, sys.stderr = (_patient(stream, number) for number, stream in ((1, sys.stdout), (2, sys.stderr)))


def check_answer() -> None:
    """Make sure that standard output took all that a program is to read there; a reader who left wants no more of it.

    Raises:
        RunError: when its disk was full.
    """
    sys.stdout.flush()
    if 1 in _full:
        raise RunError(
            "the answer on standard output is cut off, as the disk is full there; results in folders are whole"
        )


def _patient(stream: Any, descriptor: int) -> io.TextIOWrapper:
    encoding = getattr(stream, "encoding", None) or "utf-8"
    raw = _Patient(descriptor)
    # a table's lines are no reason to fail where the terminal's encoding has none
    return _RedactingStream(
        io.BufferedWriter(raw), encoding, errors="backslashreplace", line_buffering=descriptor == 2 or raw.isatty()
    )


def _to_nowhere(descriptor: int) -> None:
    nowhere = os.open(os.devnull, os.O_RDWR)
    if nowhere != descriptor:
        os.dup2(nowhere, descriptor)
        os.close(nowhere)
