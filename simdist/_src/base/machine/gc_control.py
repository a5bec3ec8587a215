"""Garbage collector tuning that avoids repeatedly scanning long-lived objects."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_NEVER = 2**30
#: The ``young_threshold`` for work whose garbage holds little memory, such as the meta tensors of ``simdist plan``.
PLAN_THRESHOLD = 50_000


@contextmanager
def disable_full_gc(young_threshold: int | None = None) -> Iterator[None]:
    """Disable full (generation 2) garbage collections within the context, while still collecting the young generations.

    A full collection scans the state of every emulated worker, which with 4,096 workers takes a third of the step time.
    ``young_threshold`` is the number of allocations between young-generation collections; None keeps the current one.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young_threshold or young, middle, _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(young, middle, old)


def freeze_objects() -> None:
    """Exempt all current objects from garbage collection."""
    gc.freeze()
    atexit.register(_release_triton)


def _release_triton() -> None:
    # Triton, which CUDA builds of torch import, prints a page about leaks unless its types are collected at exit.
    if "triton" in sys.modules:
        gc.unfreeze()


@contextmanager
def freeze_imports() -> Iterator[None]:
    """Pause garbage collection in a ``with`` block that imports modules, then exempt all objects with ``gc.freeze``.

    Importing PyTorch creates hundreds of thousands of objects that live until the process ends. Every full collection,
    including those at exit, would scan them. Use this only at the start of a command.
    """
    enabled = gc.isenabled()
    modules = len(sys.modules)
    gc.disable()
    try:
        yield
        if len(sys.modules) > modules:
            freeze_objects()
    finally:
        if enabled:
            gc.enable()
