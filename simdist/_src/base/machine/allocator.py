"""Reuse of large freed buffers, which glibc otherwise returns to the kernel at once."""

from __future__ import annotations

import ctypes
import platform
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial

#: Parameter numbers of ``mallopt``, from glibc's malloc.h.
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _MMAP_MAX = -1, -3, -4
_RETAINING = {_MMAP_MAX: 0, _TRIM_THRESHOLD: -1}
#: glibc's highest threshold for mapping a buffer instead of taking it from the heap.
MAX_HEAP_BYTES = 32 * 2**20
#: glibc's default number of mappings, that threshold, and room for the activations of a small model.
_USUAL = {_MMAP_MAX: 65536, _MMAP_THRESHOLD: MAX_HEAP_BYTES, _TRIM_THRESHOLD: 128 * 2**20}
#: Only buffers below 256 KiB come from the heap, where freed ones can stay.
_FRUGAL = {_MMAP_THRESHOLD: 2**18, _TRIM_THRESHOLD: 2**22}


@cache
def raise_allocator_thresholds() -> None:
    """Let this process keep up to 128 MiB of freed memory. Later calls, and other C libraries, have no effect.

    By default glibc keeps twice the largest buffer freed so far. A step on a small model frees many small buffers at
    once, so every step would map its activations again.
    """
    if platform.libc_ver()[0] == "glibc":
        _set_parameters(_USUAL)


def lower_allocator_thresholds() -> Callable[[], None]:
    """Return freed buffers to the kernel at once, so that this process occupies little more than its tensors.

    Returns a function that undoes this. Neither has an effect with another C library.
    """
    if platform.libc_ver()[0] != "glibc":
        return lambda: None
    raise_allocator_thresholds()  # A first call later would undo this one.
    _set_parameters(_FRUGAL)
    return partial(_set_parameters, _USUAL)


def _set_parameters(values: dict[int, int]) -> None:
    libc = ctypes.CDLL(None)
    for parameter, value in values.items():
        libc.mallopt(parameter, value)


@contextmanager
def retain_freed_memory(enabled: bool = True) -> Iterator[None]:
    """Keep freed memory in the process until the block ends. This has no effect with another C library.

    A step on many stacked replicas allocates several copies of their parameters. With fresh pages for each, page faults
    can take a quarter of the step.
    """
    if not enabled or platform.libc_ver()[0] != "glibc":
        yield
        return
    raise_allocator_thresholds()  # A first call inside the block would end the retention.
    _set_parameters(_RETAINING)
    try:
        yield
    finally:
        _set_parameters(_USUAL)
        release_freed_memory()


def release_freed_memory() -> None:
    """Return the pages of freed buffers to the kernel. This has an effect only with jemalloc or glibc."""
    if control := getattr(ctypes.CDLL(None), "mallctl", None):
        control(b"arena.4096.purge", None, None, None, ctypes.c_size_t(0))  # 4096 stands for all arenas
    elif platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)
