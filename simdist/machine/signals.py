"""Graceful handling of Ctrl-C, SIGTERM and SIGHUP.

On the first signal, a run finishes its step and saves, and other commands clean up. A second signal stops the process
immediately. Signals that are ignored at startup stay ignored, such as SIGHUP under nohup and SIGINT in a shell's
background jobs.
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
#: Signals within this many seconds count as one: `timeout`, `make` and others forward signals that this process has
#: also received directly.
DUPLICATE_SIGNAL_SECONDS = 0.1


class _InterruptState:
    """Process-wide interruption state.

    Attributes:
        wanted: whether a run has received a request to stop.
        begun: whether a KeyboardInterrupt is already propagating.
    """

    wanted = False
    begun = False
    _last = -1.0

    def is_echo(self) -> bool:
        """Record a signal and return whether it followed the previous one so quickly that it counts as a duplicate."""
        last, self._last = self._last, time.monotonic()
        return last >= 0 and self._last < last + DUPLICATE_SIGNAL_SECONDS


_ending = _InterruptState()


def reset_interrupt_state() -> None:
    """Clear any earlier stop request, for long-lived processes such as notebook kernels."""
    _ending.wanted = _ending.begun = False


def install_signal_handlers() -> None:
    """Install handlers that treat SIGTERM and SIGHUP like Ctrl-C, for a process that runs a single command."""
    for number in SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)


def ignore_signals() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP from now on, because interpreter shutdown cannot handle them safely."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def exit_immediately(status: int) -> NoReturn:
    """Flush the standard streams and exit immediately with ``status``; other files must already be closed.

    Normal interpreter shutdown is skipped because Ray's threads can crash it. It would also report an interrupted
    command as killed if the interrupt occurred inside ``exec`` of a string, which dataclasses use.
    """
    for output in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            output.flush()
    os._exit(status)


def _interrupt(number: int, frame: FrameType | None) -> None:
    if _record_signal(number):
        return
    if _ending.begun:
        # Cleanup is already running, and another exception could surface anywhere, even in Ray's threads.
        with suppress(OSError):
            os.write(2, b"Interrupted at once\n")
        os._exit(130)
    _ending.begun = True
    raise KeyboardInterrupt


def _record_signal(number: int) -> bool:
    """Record a signal, detaching from the terminal on SIGHUP, and return whether the signal is a duplicate."""
    if number == signal.SIGHUP:
        _detach_from_terminal()
    return _ending.is_echo()


def _detach_from_terminal() -> None:
    """Redirect stdout and stderr to the null device if the terminal is gone, so that printing cannot abort a save."""
    for output in (1, 2):
        try:
            os.write(output, b"")
        except OSError:
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, output)
            os.close(devnull)


class DeferredInterrupt:
    """Deferred signal handler that lets a run finish its current step before stopping.

    Attributes:
        signal_name: name of the received signal, or None if there has been none.
    """

    def __init__(self, tell: Callable[[str], None]) -> None:
        self.signal_name: str | None = None
        self._notify = tell

    @contextmanager
    def defer_signals(self) -> Iterator[None]:
        """Record the first signal within the context instead of raising KeyboardInterrupt in the middle of a step.

        Ignored signals stay ignored. Outside the main thread, this has no effect.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        previous: dict[signal.Signals, Any] = {}
        for number in SIGNALS:
            handler = signal.getsignal(number)
            # None means a handler installed by C code, which could not be restored.
            if handler is not signal.SIG_IGN and handler is not None:
                previous[number] = signal.signal(number, self._on_signal)
        try:
            yield
        finally:
            _ending.begun = _ending.begun or self.signal_name is not None  # any further signal counts as the second
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if _record_signal(number):
            return
        if self.signal_name is not None:
            _ending.begun = True
            raise KeyboardInterrupt
        self.signal_name, _ending.wanted = signal.Signals(number).name, True
        self._notify(f"{self.signal_name}: finishing the current step, then saving; interrupt again to stop at once")


def abort_if_interrupted(work: F) -> F:
    """Wrap ``work`` so that it raises KeyboardInterrupt instead of starting once a stop has been requested.

    A run that is interrupted in its last step returns normally, so the next run must check for the request.
    """

    @functools.wraps(work)
    def checked(*args: Any, **settings: Any) -> Any:
        if _ending.wanted:
            raise KeyboardInterrupt
        return work(*args, **settings)

    return cast(F, checked)
