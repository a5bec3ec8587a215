"""Progress bars for the loops of retiming and reports. They start no thread, since one would prevent forking."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_visible = ContextVar("is_visible", default=False)


@contextmanager
def show_progress_bars(visible: bool = True) -> Iterator[None]:
    """Let :func:`track` draw within the block, if ``visible`` and stderr is a terminal."""
    token = _is_visible.set(visible and sys.stderr.isatty())
    try:
        yield
    finally:
        _is_visible.reset(token)


def track[T](items: Collection[T], description: str) -> Iterator[T]:
    """Yield ``items`` under a temporary bar. Loops within this one draw none."""
    if not _is_visible.get():
        yield from items
        return
    from rich.console import Console
    from rich.progress import Progress

    bar = Progress(console=Console(stderr=True), auto_refresh=False, transient=True, redirect_stdout=False)
    with bar, show_progress_bars(False):
        yield from bar.track(items, description=description)
