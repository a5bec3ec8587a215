"""Ctrl-C, SIGTERM and SIGHUP: a run finishes its step and saves; all else tidies up; once more, and it ends at once.

Signals that are ignored when the command starts stay so: SIGHUP under nohup, SIGINT of a shell's background jobs.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, NoReturn, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: seconds within which a signal is the same one again: `timeout`, `make` and others pass on what we have got ourselves
ECHO_SECONDS = 0.1


class _Ending:
    """How far this process has got with being interrupted.

    Attributes:
        wanted: whether a run has been told to stop.
        begun: whether a KeyboardInterrupt is on its way up.
    """

    wanted = False
    begun = False
    _last = -1.0

    def is_echo(self) -> bool:
        """Note a signal; return whether it only repeats one."""
        last, self._last = self._last, time.monotonic()
        return last >= 0 and self._last < last + ECHO_SECONDS


_ending = _Ending()


def begin_anew() -> None:
    """Forget that somebody wanted to stop, in a process that goes on, as a notebook's does."""
    _ending.wanted = _ending.begun = False


def hear() -> None:
    """Take SIGTERM and SIGHUP as Ctrl-C from now on, in a process that is one command."""
    for number in SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)


def hear_no_more() -> None:
    """Ignore signals from now on: there is nothing left to interrupt but Python's own end, which cannot take them."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def leave(status: int) -> NoReturn:
    """End this process at once, with a status, once all files are closed.

    Python's own end would turn the status of an interrupted command into that of a killed one (where it was interrupted
    in a string that is executed, as dataclasses do), and Ray's threads can crash it.
    """
    for output in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            output.flush()
    os._exit(status)


def _interrupt(number: int, frame: FrameType | None) -> None:
    if _heard(number):
        return
    if _ending.begun:
        # in the middle of tidying up: an exception would come out at any place, of Ray's threads too
        with suppress(OSError):
            os.write(2, b"Interrupted at once\n")
        os._exit(130)
    _ending.begun = True
    raise KeyboardInterrupt


def _heard(number: int) -> bool:
    """Note a signal; return whether it only repeats one."""
    if number == signal.SIGHUP:
        _leave_terminal()
    return _ending.is_echo()


def _leave_terminal() -> None:
    """Write to nowhere where a terminal is gone: there an error would come of it, in the middle of saving."""
    for output in (1, 2):
        try:
            os.write(output, b"")
        except OSError:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, output)
            os.close(nowhere)


class Interruption:
    """Whether somebody wants the run to stop.

    Attributes:
        wanted: the signal's name, once one has come in.
    """

    def __init__(self, tell: Callable[[str], None]) -> None:
        self.wanted: str | None = None
        self._tell = tell

    @contextmanager
    def awaited(self) -> Iterator[None]:
        """Note signals instead of raising KeyboardInterrupt in the middle of a step, until the block ends.

        Signals that are ignored stay so. Only a program's main thread hears any.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        before: dict[signal.Signals, Any] = {}
        for number in SIGNALS:
            handler = signal.getsignal(number)
            # None: somebody else's C code, which could not be put back
            if handler is not signal.SIG_IGN and handler is not None:
                before[number] = signal.signal(number, self._hear)
        try:
            yield
        finally:
            _ending.begun = _ending.begun or self.wanted is not None  # what comes now is the second
            for number, handler in before.items():
                signal.signal(number, handler)

    def _hear(self, number: int, frame: FrameType | None) -> None:
        if _heard(number):
            return
        if self.wanted is not None:
            _ending.begun = True
            raise KeyboardInterrupt
        self.wanted, _ending.wanted = signal.Signals(number).name, True
        self._tell(f"{self.wanted}: finishing the step under way, then saving; once more stops at once")


def unless_stopped(work: F) -> F:
    """Return a function that does one piece of work after another, and no more once somebody wanted to stop.

    A run that is told so in its last step ends as if nothing had been said.
    """

    @functools.wraps(work)
    def checked(*args: Any, **settings: Any) -> Any:
        if _ending.wanted:
            raise KeyboardInterrupt
        return work(*args, **settings)

    return cast(F, checked)
