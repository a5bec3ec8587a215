"""Garbage collector tuning that avoids repeatedly scanning thousands of suspended worker coroutines."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_NEVER = 2**30


@contextmanager
def disable_full_gc() -> Iterator[None]:
    """Disable full garbage collections within the context, while still collecting the young generations.

    A full collection scans all live objects, which during a step include every worker coroutine and its state. With
    4,096 workers, this took a third of the step time. Few of those objects are alive between steps. Short-lived cycles,
    such as those in a worker's forward and backward pass, are still collected promptly.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(young, middle, old)
