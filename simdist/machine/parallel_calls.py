"""Calls that run on a cluster's nodes if a command has a cluster, and otherwise on this machine's cores.

A call must be repeatable, because it runs in this process if it fails elsewhere. It names the run folders that it
``reads``, of which a node gets copies. With None instead, it needs other files or code, and stays on this machine.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from simdist.machine.forked_call import BACKGROUND, map_on_two_cores, start_forked
from simdist.machine.progress_bars import track

S = TypeVar("S")
T = TypeVar("T")
Reads = Collection[Path] | None
#: Starts a function that reads some folders on a cluster, and returns a function that waits for its result.
RemoteStart = Callable[[Callable[[], Any], Collection[Path]], Callable[[], Any]]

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


def start_call(function: Callable[[], T], reads: Reads, *, forks: bool = True) -> Callable[[], T]:
    """Start ``function``, and return a function that waits for its result.

    Args:
        forks: whether a local process may run it. If not, it runs here when its result is requested. A fork's result
            has only copies of this process's objects, whereas a cluster keeps those that compare by identity.
    """
    if (start := _start_remote.get()) is not None and reads is not None:
        return start(function, reads)
    return start_forked(function, BACKGROUND) if forks else function


def map_calls(
    function: Callable[[S], T], items: Sequence[S], description: str, reads: Callable[[S], Reads] = lambda item: ()
) -> Iterator[T]:
    """Return ``function`` of each item, under a progress bar with the title ``description``."""
    if not has_cluster():
        return iter(map_on_two_cores(function, items, description))
    waits = [start_call(partial(function, item), reads(item), forks=False) for item in items]
    return (wait() for wait in track(waits, description))
