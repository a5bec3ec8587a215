"""The threads in which streamed passes run.

They are reused, because torch keeps cuDNN's plans per thread and never frees them.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

import torch

#: The threads that no pass is using, by their owner.
_idle: weakref.WeakKeyDictionary[object, list[PassThread]] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_idle.clear)


class PassThread:
    """A thread that runs one call at a time, and ends when this object is freed."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._finished = threading.Semaphore(0)
        threading.Thread(target=_serve, args=(self._calls, self._finished), daemon=True).start()
        weakref.finalize(self, self._calls.put, None).atexit = False

    @classmethod
    def start(cls, owner: object, call: Callable[[], None]) -> PassThread:
        """Begin ``call``, which must not raise, in an idle thread of ``owner`` or else in a new one."""
        idle = _idle.setdefault(owner, [])
        thread = idle.pop(0) if idle else cls()
        thread._calls.put(partial(copy_context().run, call))
        return thread

    def release(self, owner: object) -> None:
        """Wait until the call has returned, and keep the thread for as long as ``owner`` lives."""
        self._finished.acquire()
        _idle[owner].append(self)


def _serve(calls: SimpleQueue[Callable[[], None] | None], finished: threading.Semaphore) -> None:
    while call := calls.get():
        call()
        del call  # it refers to the owner
        finished.release()


class ThreadSettings:
    """The settings that torch keeps per thread, as they are in the thread that creates this object."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._threads = torch.get_num_threads()
        self._is_grad_enabled = torch.is_grad_enabled()
        self._caches_casts = torch.is_autocast_cache_enabled()
        kinds = filter(torch.amp.is_autocast_available, {"cpu", device.type})
        self._autocasts = {kind: torch.get_autocast_dtype(kind) for kind in kinds if torch.is_autocast_enabled(kind)}

    def apply(self, context: ExitStack) -> None:
        """Give the current thread these settings. The modes among them end with ``context``."""
        if torch.get_num_threads() != self._threads:
            torch.set_num_threads(self._threads)
        if self._device.type == "cuda":
            torch.cuda.set_device(self._device)
        context.enter_context(torch.set_grad_enabled(self._is_grad_enabled))
        for kind, dtype in self._autocasts.items():
            context.enter_context(torch.autocast(kind, dtype, cache_enabled=self._caches_casts))
