"""An embedded Ray instance shared between test files, because starting one takes several seconds."""

from __future__ import annotations

from contextlib import ExitStack

import ray

from simdist.ray.cluster import keep_connected

_held = ExitStack()


def begin() -> None:
    """Start the shared instance with capacity for four actors, unless Ray is already running."""
    if not ray.is_initialized():
        _held.enter_context(keep_connected(None, 4))


def end() -> None:
    """Stop the shared instance if it is running."""
    _held.close()
