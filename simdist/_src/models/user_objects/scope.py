"""The context of a run, a plan or another call that must leave the user's objects and global settings unchanged."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch

from simdist._src.base.machine.default_device import suspend_default_device
from simdist._src.models.rng import preserve_global_rngs
from simdist._src.models.user_objects.module_isolation import return_objects
from simdist._src.models.user_objects.object_graph import ObjectGraph
from simdist._src.models.user_objects.object_state import Backup, select_state, undo_changes


class _Scopes(threading.local):
    def __init__(self) -> None:
        self.stack: list[ExitStack] = []


_scopes = _Scopes()


@contextmanager
def preserve_user_state() -> Iterator[None]:
    """On exit, return borrowed objects, and restore those given to :func:`back_up` and torch's thread count.

    The outermost context also restores the global RNGs. Inner ones do not, so that a method that wrongly draws from
    them still gives different results in repeated runs, which is how it is found. torch's default device does not apply
    inside.
    """
    with suspend_default_device(warn=True), ExitStack() as restore:
        if not _scopes.stack:
            restore.enter_context(preserve_global_rngs())
        restore.callback(_restore_threads, torch.get_num_threads())
        _scopes.stack.append(restore)
        try:
            yield
        finally:
            _scopes.stack.pop()
            return_objects()


def back_up(objects: list[Any]) -> None:
    """Restore custom objects, and the modules that they reach, when the innermost :func:`preserve_user_state` ends.

    What only the list holds is skipped.
    """
    if not (objects and _scopes.stack):
        return
    return_objects()
    graph = ObjectGraph(objects)
    private = graph.find_private()
    backup = Backup([x for x in select_state(graph, objects) if id(x) not in private])
    _scopes.stack[-1].callback(backup.restore)


def call_on_exit(callback: Callable[[], None]) -> None:
    """Call ``callback`` when the innermost :func:`preserve_user_state` ends, or at once if there is none."""
    if _scopes.stack:
        _scopes.stack[-1].callback(callback)
    else:
        callback()


def undo_on_exit(code: Any) -> AbstractContextManager[None]:
    """Return the context of :func:`undo_changes` for the innermost :func:`preserve_user_state`, if there is one."""
    return_objects()
    return undo_changes(code, _scopes.stack[-1]) if _scopes.stack else nullcontext()


def _restore_threads(threads: int) -> None:
    if torch.get_num_threads() != threads:
        torch.set_num_threads(threads)
