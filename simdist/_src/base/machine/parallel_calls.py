"""Calls that run on a cluster's nodes if a command has a cluster, and otherwise on this machine's cores.

A call must be repeatable, because it runs in this process if it fails elsewhere. It names the run folders that it
``reads``, of which a node gets copies. With None instead, it needs other files or code, and stays on this machine.

Local calls run in forks, which inherit the imports, inputs and caches that a pool of workers would have to rebuild.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import takewhile
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from simdist._src.base.machine.parent_death import die_with_parent
from simdist._src.base.machine.progress_bars import show_progress_bars, track

Reads = Collection[Path] | None
#: Starts a function that reads some folders on a cluster, and returns a function that waits for its result.
RemoteStart = Callable[[Callable[[], Any], Collection[Path]], Callable[[], Any]]
#: The niceness of a process whose result is needed later than its parent's.
_BACKGROUND = 5

_start_remote: ContextVar[RemoteStart | None] = ContextVar("start_remote", default=None)


@contextmanager
def send_calls_to(start: RemoteStart) -> Iterator[None]:
    """Run the calls of this module on a cluster within the block."""
    token = _start_remote.set(start)
    try:
        yield
    finally:
        _start_remote.reset(token)


def has_cluster() -> bool:
    """Return whether calls go to a cluster."""
    return _start_remote.get() is not None


def start_call[T](function: Callable[[], T], reads: Reads, *, forks: bool = True) -> Callable[[], T]:
    """Start ``function``, and return a function that waits for its result.

    Args:
        forks: whether a local process may run it. If not, it runs here when its result is requested. A fork's result
            has only copies of this process's objects, whereas a cluster keeps those that compare by identity.
    """
    if (start := _start_remote.get()) is not None and reads is not None:
        return start(function, reads)
    return ForkedCall(function, _BACKGROUND) if forks else function


def map_calls[S, T](
    function: Callable[[S], T], items: Sequence[S], description: str, reads: Callable[[S], Reads] = lambda item: ()
) -> Iterator[T]:
    """Return ``function`` of each item, under a progress bar with the title ``description``."""
    if not has_cluster():
        return iter(_map_on_two_cores(function, items, description))
    waits = [start_call(partial(function, item), reads(item), forks=False) for item in items]
    return (wait() for wait in track(waits, description))


class ForkedCall[T]:
    """A function that starts at once in a child process. Calling this object waits for its result.

    The child is killed when this object is closed or garbage collected, and when this process ends.

    Args:
        function: must be repeatable and have a picklable result. It runs in this process instead, when the result is
            requested, if the child fails or forking is unsafe. Errors are thus raised as in a direct call.
        niceness: by how much the child lowers its scheduling priority.
    """

    def __init__(self, function: Callable[[], T], niceness: int = 0) -> None:
        self._function = function
        self._reader: Connection | None = None
        if _can_fork():
            context = multiprocessing.get_context("fork")
            self._reader, writer = context.Pipe(duplex=False)
            child = context.Process(target=_send_result, args=(function, writer, niceness), daemon=True)
            with writer:
                child.start()
            # Unlike weakref.finalize, this does nothing in later forks, and runs before children are joined at exit.
            self._stop = Finalize(self, _stop_child, (child, self._reader), exitpriority=0)

    def __call__(self) -> T:
        if self._reader is not None:
            with closing(self), suppress(EOFError, OSError):  # the child ended before or while it sent the result
                result: T = self._reader.recv()
                return result
        return self._function()

    def close(self) -> None:
        """Kill the child, and wait until it has ended."""
        if self._reader is not None:
            self._reader = None
            self._stop()


def _can_fork() -> bool:
    """Return whether forking is safe: no other thread may hold a lock, and a daemon may have no children."""
    return sys.platform == "linux" and threading.active_count() == 1 and not multiprocessing.current_process().daemon


def _send_result(function: Callable[[], object], writer: Connection, niceness: int) -> None:
    with suppress(Exception, KeyboardInterrupt):  # the parent repeats the call and reports the error
        die_with_parent()
        os.nice(niceness)
        if torch := sys.modules.get("torch"):
            torch.set_num_threads(1)  # OpenMP would wait forever for the parent's threads, which a fork does not copy
        with show_progress_bars(False):
            result = function()
        sys.stdout.flush()  # the parent kills this process once it has the result
        writer.send(result)


def _stop_child(child: BaseProcess, reader: Connection) -> None:
    child.kill()
    child.join()
    reader.close()


def _map_on_two_cores[S, T](function: Callable[[S], T], items: Sequence[S], description: str) -> list[T]:
    """Return ``function`` of each item. This process starts at the first, and a fork at the last."""
    if len(items) < 2:
        return [*map(function, track(items, description))]
    # A fork shares the file's position, so that each item is taken once.
    with TemporaryFile(buffering=0) as tickets:
        tickets.truncate(len(items))

        def compute(indices: Iterable[int]) -> dict[int, T]:
            return {index: function(items[index]) for index in takewhile(lambda _: tickets.read(1), indices)}

        indices = range(len(items))
        with closing(ForkedCall(partial(compute, indices[:0:-1]))) as wait:
            results = compute(track(indices, description)) | wait()
    # A child that fails leaves its items undone.
    return [results[index] if index in results else function(items[index]) for index in indices]
