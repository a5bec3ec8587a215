"""Simulated time for torch's futures.

The future of a collective has its value at once, but completes in simulated time only when a stream reaches an event.
So does every future that is chained to it, collects it, or is completed by one of its callbacks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch

from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.recorder import Entry, Lane


@dataclass
class _Completion:
    """When a future completes, and the stream for its callbacks. Without a stream, they run on the current one."""

    stream: Lane | None = None
    event: frozenset[Entry] = frozenset()


def create_callback_stream(context: RankContext) -> Lane:
    """Return a stream for the callbacks of a future."""
    stream = Lane("callback")
    if context.meter.purpose == "backward":
        context.backward_streams.append(stream)
    return stream


class FutureTracker:
    """Records the completion of futures, and every way to wait for one."""

    def __init__(self, context: RankContext) -> None:
        self._context, self._recorder = context, context.recorder
        self._completions: WeakKeyDictionary[Any, _Completion] = WeakKeyDictionary()

    def install(self) -> None:
        """Patch the C++ bindings, on which ``torch.futures`` is built."""
        self._recorder.list_futures = lambda: [completion.stream for completion in self._completions.values()]
        self._wrap(torch._C.Future, "set_result", self._set_result)
        self._wrap(torch._C.Future, "done", self._poll)
        self._wrap(torch._C, "_collect_all", self._collect)
        for name in ("then", "add_done_callback"):
            self._wrap(torch._C.Future, name, self._chain)
        for owner, name in ((torch._C.Future, "wait"), (torch._C.Future, "value"), (torch._C, "wait")):
            self._wrap(owner, name, self._wait)

    def _wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        original, hub = getattr(owner, name), self._context.hub

        def call(*args: Any) -> Any:
            # Other threads may use futures for work that is not recorded, such as writing files.
            if hub.is_main_thread:
                return wrapper(original, *args)
            if isinstance(args[0], torch._C.Future) and self._find(args[0]).stream is not None:
                hub.check_caller()
            return original(*args)

        setattr(owner, name, call)

    def _find(self, future: Any) -> _Completion:
        return self._completions.setdefault(future, _Completion())

    def _complete(self, completion: _Completion) -> None:
        if self._recorder.current is not self._recorder.main:
            completion.stream, completion.event = self._recorder.current, self._recorder.mark()

    def _set_result(self, original: Any, future: Any, value: Any) -> None:
        self._complete(self._find(future))
        original(future, value)

    def _wait(self, original: Any, future: Any) -> Any:
        try:
            return original(future)
        finally:
            if event := self._find(future).event:
                self._recorder.wait(event)

    def _poll(self, original: Any, future: Any) -> Any:
        if event := self._find(future).event:
            self._recorder.block_host(event)
        return original(future)

    def _chain(self, original: Any, future: Any, callback: Callable[[Any], Any]) -> Any:
        before, after = self._find(future), _Completion()

        def run(done: Any) -> Any:
            if not self._context.hub.is_main_thread:
                return callback(done)
            with self._recorder.use(before.stream or self._recorder.current):
                try:
                    return callback(done)
                finally:
                    self._complete(after)

        if (chained := original(future, run)) is not None:
            self._completions[chained] = after
        return chained

    def _collect(self, original: Any, futures: Sequence[Any]) -> Any:
        collected = original(futures)
        whole, parts = self._find(collected), list(map(self._find, futures))

        def join(done: Any) -> None:
            if event := frozenset(entry for part in parts for entry in part.event):
                whole.stream, whole.event = create_callback_stream(self._context), event
                whole.stream.frontier = event

        collected.add_done_callback(join)
        return collected
