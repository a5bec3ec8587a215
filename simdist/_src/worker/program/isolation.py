"""Calls of user code that training must not notice.

They run in a fork, which is discarded. Only that covers every place for state: attributes, globals, closures,
``functools.cache``, iterators and the objects of native libraries.
"""

from __future__ import annotations

import builtins
import gc
import io
import os
import pickle
import signal
import sys
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from typing import Any, NoReturn

import torch

#: A fork lacks the other threads, and may wait for one forever. It ends after so many checks without CPU time.
_IDLE_CHECKS = 20
_CHECK_SECONDS = 0.5
_is_isolated = ContextVar("is_isolated", default=False)


class IsolationError(Exception):
    """An isolated call has ended without a result."""


def call_isolated[T](function: Callable[[], T]) -> T:
    """Return ``function()``, without its effects on this process, its open files, and the files that it ``open``s.

    Raises:
        IsolationError: if the function raises, crashes, waits for another thread, or has no picklable result.
    """
    if _is_isolated.get():  # a fork that waited for another would seem idle
        return function()
    parent = os.getpid()
    reader, writer = os.pipe()
    with open(reader, "rb") as results:
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about other threads
                if not (child := os.fork()):
                    _serve(function, writer, parent)
        finally:
            os.close(writer)
        try:
            result: T
            result, imported = pickle.load(results)
        except EOFError, pickle.UnpicklingError:
            raise IsolationError("it crashed, or waited for another thread") from None
        finally:
            with suppress(ProcessLookupError, ChildProcessError):  # a script may ignore SIGCHLD
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
    # torch imports its compiler for some meta kernels, which would take every fork over a second.
    for name in imported:
        if name.startswith("torch.") and name not in sys.modules:
            with suppress(ImportError):
                import_module(name)
    return result


def _serve(function: Callable[[], object], writer: int, parent: int) -> NoReturn:
    try:
        _is_isolated.set(True)
        gc.freeze()  # the parent's garbage may have finalizers, such as one that removes a folder
        torch.set_num_threads(1)  # OpenMP would wait for the parent's threads
        _disconnect_files(writer)
        threading.Thread(target=_exit_when_idle, args=(parent,), daemon=True).start()
        known = {*sys.modules}
        result = function()
        with open(writer, "wb") as results:
            pickle.dump((result, [name for name in sys.modules if name not in known]), results)
    finally:
        os._exit(0)


def _disconnect_files(kept: int) -> None:
    """Redirect all descriptors except ``kept``, whose positions the parent shares, and files opened for writing."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in {*map(int, os.listdir("/dev/fd"))} - {kept, null}:
        os.dup2(null, descriptor)
    builtins.open = io.open = partial(_open_without_writing, io.open)


def _open_without_writing(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if isinstance(file, int) or {*mode}.isdisjoint("wax+"):
        return original(file, mode, *args, **kwargs)
    return original(os.devnull, mode.replace("x", "w"), *args, **kwargs)


def _exit_when_idle(parent: int) -> NoReturn:
    used = []
    while os.getppid() == parent:
        used.append(os.times()[:2])
        if len(used) > _IDLE_CHECKS and used[-1] == used[-1 - _IDLE_CHECKS]:
            break
        threading.Event().wait(_CHECK_SECONDS)
    os._exit(1)
