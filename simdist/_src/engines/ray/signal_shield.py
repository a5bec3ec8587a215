"""Protection of the embedded Ray from a scheduler's signal to all processes of a job, so that the run can be saved.

Ray's servers install their own handlers, so they start with the signals blocked, which their children inherit. They can
then be stopped only with SIGKILL. This needs Linux, where each has its own session and ends with this process.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from simdist._src.base.machine.signals import discard_signal

IS_SHIELDED = sys.platform == "linux"
_SIGNALS = {signal.SIGTERM, signal.SIGHUP}


@contextmanager
def shield_new_processes() -> Iterator[None]:
    """Block SIGTERM and SIGHUP in the processes that this thread starts within the context."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS if IS_SHIELDED else ())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def set_worker_handlers() -> None:
    """Replace Ray's handler of SIGTERM in a worker, which raises SystemExit as a fault of the user's code would.

    A shielded worker discards the signals instead of blocking them, so that its children can be terminated. Any other
    worker ends at once, and so counts as lost.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    blocked = _SIGNALS & signal.pthread_sigmask(signal.SIG_BLOCK, ())
    for number in blocked:
        signal.signal(number, discard_signal)
    if signal.getsignal(signal.SIGTERM) is not discard_signal:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)


def _restore_defaults() -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is discard_signal:
            signal.signal(number, signal.SIG_DFL)


os.register_at_fork(after_in_child=_restore_defaults)
