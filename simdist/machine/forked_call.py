"""Evaluation of a function in a forked process, so that it runs on another core without pickling its inputs."""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from multiprocessing.connection import Connection
from tempfile import TemporaryFile
from typing import Generic, TypeVar

from simdist.machine.progress_bars import show_progress_bars, track

S = TypeVar("S")
T = TypeVar("T")
#: The niceness of a process whose result is needed later than its parent's.
BACKGROUND = 5


def start_forked(function: Callable[[], T], niceness: int = 0) -> Callable[[], T]:
    """Start ``function`` in a child process, and return a function that waits for its result.

    ``function`` must have no side effects and a picklable result. It runs in this process instead, when the result is
    requested, if the child fails or forking is unsafe. Errors are thus raised as in a direct call.

    Args:
        niceness: by how much the child lowers its scheduling priority.
    """
    if sys.platform != "linux" or threading.active_count() > 1 or multiprocessing.current_process().daemon:
        return function
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    child = context.Process(target=_send_result, args=(function, writer, niceness), daemon=True)
    with writer:
        child.start()

    def wait() -> T:
        try:
            with reader:
                result: T = reader.recv()
        except EOFError:
            return function()
        finally:
            child.join()
        return result

    return wait


def map_on_two_cores(function: Callable[[S], T], items: Sequence[S], description: str) -> list[T]:
    """Return ``function`` of each item. This process starts at the first, and :func:`start_forked` at the last.

    Args:
        description: the title of the progress bar, which follows this process.
    """
    # A fork shares the file's position, so that each item is taken once.
    with TemporaryFile(buffering=0) as tickets:
        tickets.truncate(len(items))

        def compute(indices: Iterable[int]) -> dict[int, T]:
            return {index: function(items[index]) for index in takewhile(lambda _: tickets.read(1), indices)}

        indices = range(len(items))
        wait = start_forked(partial(compute, indices[:0:-1])) if len(items) > 1 else dict
        results = compute(track(indices, description)) | wait()
    # A child that fails leaves its items undone.
    return [results[index] if index in results else function(items[index]) for index in indices]


class ForkedBatches(Generic[T]):
    """Functions that run in batches, each in one process so that its functions share their caches."""

    def __init__(self) -> None:
        self._queued: list[Callable[[], T]] = []
        self._waits: list[tuple[int, Callable[[], list[T]]]] = []
        self._results: dict[int, T] = {}
        self._count = 0

    def add(self, function: Callable[[], T]) -> Callable[[], T]:
        """Queue a function that suits :func:`start_forked`, and return a function that waits for its result."""
        self._queued.append(function)
        self._count += 1
        return partial(self._get, self._count - 1)

    def start(self) -> None:
        """Start the queued functions in a process of lower priority than this one."""
        batch = self._queued
        self._queued = []
        if batch:
            self._waits.append((self._count - len(batch), start_forked(partial(_call_all, batch), BACKGROUND)))

    def finish(self) -> None:
        """Run the queued functions in this process, and wait for the others."""
        while self._queued:
            self._results[self._count - len(self._queued)] = self._queued[0]()
            del self._queued[0]
        while self._waits:
            first, wait = self._waits.pop()
            self._results.update(enumerate(wait(), first))

    def _get(self, index: int) -> T:
        self.finish()
        return self._results[index]


def _call_all(functions: list[Callable[[], T]]) -> list[T]:
    return [function() for function in functions]


def _send_result(function: Callable[[], object], writer: Connection, niceness: int) -> None:
    with suppress(Exception, KeyboardInterrupt):  # the parent repeats the call and reports the error
        os.nice(niceness)
        if torch := sys.modules.get("torch"):
            torch.set_num_threads(1)  # OpenMP would wait forever for the parent's threads, which a fork does not copy
        with show_progress_bars(False):
            writer.send(function())
