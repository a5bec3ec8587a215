"""Streams and events that record the order of a rank's work, with the interface of ``torch.cuda``'s."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

from simdist._src.extras.launcher.rank.cuda_patches import is_script_call
from simdist._src.extras.launcher.rank.recorder import Entry, Lane, Recorder


class Stream:
    """A stream. Work runs at once, in program order; only the simulated clock lets it overlap.

    Attributes:
        recorder: The rank's recorder.
        active: The current stream.
    """

    recorder: ClassVar[Recorder]
    active: ClassVar[Stream]

    def __init__(self, device: Any = None, priority: int = 0) -> None:
        self.lane, self.priority = Lane("device"), priority
        self._contexts: list[Any] = []

    def __enter__(self) -> Stream:
        self._contexts.append(use_stream(self))
        self._contexts[-1].__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._contexts.pop().__exit__(*error)

    def wait_stream(self, stream: Stream) -> None:
        self.recorder.wait(self.recorder.mark(stream.lane), self.lane)

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self) -> None:
        self.recorder.block_host(self.recorder.mark(self.lane))

    def query(self) -> bool:
        self.synchronize()
        return True


class Event:
    """A point in the work of a stream. The arguments of ``torch.cuda.Event`` have no effect."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._entries: frozenset[Entry] = frozenset()
        self._wall_seconds = 0.0

    def record(self, stream: Stream | None = None) -> None:
        self._entries = Stream.recorder.mark(stream.lane if stream else None)
        self._wall_seconds = time.perf_counter()

    def elapsed_time(self, end_event: Event) -> float:
        """Return the wall milliseconds between two records. Simulated time exists only after a step has ended."""
        return (end_event._wall_seconds - self._wall_seconds) * 1e3

    def wait(self, stream: Stream | None = None) -> None:
        Stream.recorder.wait(self._entries, stream.lane if stream else None)

    def synchronize(self) -> None:
        Stream.recorder.block_host(self._entries)

    def query(self) -> bool:
        """Return True. A script that polls thereby waits, whereas torch only asks whether it may free memory."""
        if is_script_call():
            self.synchronize()
        return True


def attach_recorder(recorder: Recorder) -> None:
    """Make all streams and events record to ``recorder``, and create the default stream."""
    Stream.recorder, Stream.active = recorder, Stream()
    Stream.active.lane = recorder.main


def get_current_stream(device: Any = None) -> Stream:
    """Return the current stream, which within a future's callback is the callback's own."""
    if Stream.active.lane is Stream.recorder.current:
        return Stream.active
    stream = Stream()
    stream.lane = Stream.recorder.current
    return stream


def set_current_stream(stream: Stream) -> None:
    """Make ``stream`` the current one from now on."""
    Stream.recorder.flush()
    Stream.active, Stream.recorder.current = stream, stream.lane


@contextmanager
def use_stream(stream: Stream | None) -> Iterator[None]:
    """Make ``stream`` the current one within the block; None changes nothing."""
    previous = Stream.active
    Stream.active = stream or get_current_stream()
    try:
        with Stream.recorder.use(Stream.active.lane):
            yield
    finally:
        Stream.active = previous


#: The replacements for both ``torch.cpu`` and ``torch.cuda``, by name.
REPLACEMENTS: dict[str, Any] = {
    "Stream": Stream,
    "Event": Event,
    "current_stream": get_current_stream,
    **dict.fromkeys(("stream", "StreamContext"), use_stream),
}
