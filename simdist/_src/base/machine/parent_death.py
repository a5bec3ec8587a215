"""Guarantees that child processes end with their parent, even if that is killed.

Linux sends the signal, so it also ends a child that is stopped or busy in native code. It does so when the *thread*
that started the child ends.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading

_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else lambda *arguments: None


def die_with_parent() -> None:
    """Have this process killed when its parent ends. Call it first in a child of ``multiprocessing``."""
    from multiprocessing import parent_process

    _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if (parent := parent_process()) is not None and not parent.is_alive():  # it ended before the request
        os._exit(1)


def end_forks_with_this_thread() -> None:
    """Have this thread's later forks killed when it ends, such as the workers of a pool in the user's code."""
    owner = os.getpid(), threading.get_ident()

    def tie_child() -> None:
        if (os.getppid(), threading.get_ident()) == owner:
            _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))

    os.register_at_fork(after_in_child=tie_child)
