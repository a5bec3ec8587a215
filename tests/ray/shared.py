"""The embedded Ray that files of tests share: to start one takes several seconds of both cores."""

from __future__ import annotations

from contextlib import ExitStack

import ray

from simdist.ray.cluster import keep_connected

_held = ExitStack()


def begin() -> None:
    """Start it, with room for four actors, where it does not run yet."""
    if not ray.is_initialized():
        _held.enter_context(keep_connected(None, 4))


def end() -> None:
    """End it, where it runs."""
    _held.close()
