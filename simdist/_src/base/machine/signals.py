"""Graceful handling of Ctrl-C, SIGTERM and SIGHUP.

The first signal is recorded as a request to stop, which stays pending until the command or Python API call has ended.
The signal raises KeyboardInterrupt at once, unless a run defers it to finish the current step and save a checkpoint. A
second signal is never deferred. Signals that are ignored at startup stay ignored, such as SIGHUP under nohup and SIGINT
in a shell's background jobs.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import NoReturn

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: Signals within this many seconds count as one: `timeout`, `make` and others forward signals that this process has
#: also received directly.
DUPLICATE_SIGNAL_SECONDS = 0.1


class _InterruptState(threading.local):
    """Thread-local record of whether a stop signal (Ctrl-C, SIGTERM or SIGHUP) has arrived, and how to handle it.

    Attributes:
        owns_process: whether simdist runs as a CLI command, not as a library, so that a second signal may exit at once.
        notify: the function to call with the name of a deferred signal, or None if signals are not deferred.
        received_at: the monotonic time of the latest signal in seconds, or None if there was none.
        raised: whether a KeyboardInterrupt has already been raised for the signal.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.owns_process = False
        self.notify: Callable[[str], None] | None = None
        self.received_at: float | None = None
        self.raised = False


_state = _InterruptState()


def install_signal_handlers() -> None:
    """Make SIGTERM and SIGHUP raise KeyboardInterrupt like Ctrl-C, for the rest of a ``simdist`` CLI process."""
    _state.owns_process = True
    for number in SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _on_signal)


@contextmanager
def handle_signals() -> Iterator[None]:
    """Context manager that raises KeyboardInterrupt on exit if Ctrl-C, SIGTERM or SIGHUP arrived during the block.

    This holds even if the block caught or deferred the interrupt. If simdist's signal handlers are not installed yet,
    the block installs them, and restores the previous handlers on exit.
    """
    with ExitStack() as restore:
        handlers = {number: signal.getsignal(number) for number in SIGNALS}
        if _on_signal not in handlers.values() and threading.current_thread() is threading.main_thread():
            _state.reset()
            restore.callback(_state.reset)
            for number, handler in handlers.items():
                # None means a handler installed by C code, which could not be restored.
                if handler not in (signal.SIG_IGN, discard_signal, None):
                    restore.callback(signal.signal, number, handler)
                    signal.signal(number, _on_signal)
        try:
            yield
        except Exception as error:
            # Raise the interrupt instead, so that a loop that catches errors and skips failed runs stops too.
            raise_if_interrupted(f"interrupted; {error}")
            raise
        raise_if_interrupted()


@contextmanager
def defer_signals(notify: Callable[[str], None] | None = lambda name: None) -> Iterator[None]:
    """Context manager that postpones the first Ctrl-C, SIGTERM or SIGHUP, so that a run can finish its step and save.

    The signal handler calls ``notify(signal_name)`` instead of raising. Nest this block in :func:`handle_signals`,
    which raises KeyboardInterrupt on exit if a signal has arrived. With None, signals are not postponed.
    """
    outer = _state.notify
    try:
        _state.notify = notify
        yield
    finally:
        _state.notify = outer


@contextmanager
def allow_signals() -> Iterator[None]:
    """Context manager that suspends :func:`defer_signals`. A pending Ctrl-C, SIGTERM or SIGHUP raises on entry."""
    with defer_signals(None):
        raise_if_interrupted()
        yield


def is_interrupted() -> bool:
    """Return whether Ctrl-C, SIGTERM or SIGHUP has arrived during the current CLI command or Python API call."""
    return _state.received_at is not None


def raise_if_interrupted(*message: str) -> None:
    """Raise ``KeyboardInterrupt(*message)`` if Ctrl-C, SIGTERM or SIGHUP arrived during this command or API call."""
    if is_interrupted():
        _state.raised = True
        raise KeyboardInterrupt(*message)


def ignore_signals() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP from now on, because interpreter shutdown cannot handle them safely."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def discard_signal(number: int, frame: FrameType | None) -> None:
    """A signal handler that does nothing. Unlike ``SIG_IGN``, it is not inherited by programs that this one starts."""


def exit_immediately(status: int) -> NoReturn:
    """Flush the standard streams and exit immediately with ``status``; other files must already be closed.

    This skips interpreter shutdown, which Ray's threads can crash. Shutdown would also replace ``status`` with "killed
    by SIGINT" after a Ctrl-C inside ``exec(string)``. Dataclasses make such ``exec`` calls.
    """
    for output in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            output.flush()
    os._exit(status)


def _on_signal(number: int, frame: FrameType | None) -> None:
    if number == signal.SIGHUP:
        _detach_from_terminal()
    previous = _state.received_at
    _state.received_at = time.monotonic()
    if previous is not None and _state.received_at < previous + DUPLICATE_SIGNAL_SECONDS:
        return
    if previous is None and _state.notify is not None:
        with suppress(OSError, RuntimeError):  # the signal may have interrupted a write to the same stream
            _state.notify(signal.Signals(number).name)
        return
    if _state.raised and _state.owns_process:
        # Cleanup is already running, and another exception could surface anywhere, even in Ray's threads.
        with suppress(OSError):
            os.write(2, b"Interrupted at once\n")
        os._exit(130)
    raise_if_interrupted()


def _detach_from_terminal() -> None:
    """Redirect stdout and stderr to the null device if the terminal is gone, so that printing cannot abort a save."""
    for output in (1, 2):
        try:
            os.write(output, b"")
        except OSError:
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, output)
            os.close(devnull)
