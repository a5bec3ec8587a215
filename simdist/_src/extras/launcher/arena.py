"""Shared memory through which one rank exchanges tensors with its host."""

from __future__ import annotations

import bisect
import mmap
import os
import tempfile

import torch
from torch import Tensor

_ALIGNMENT = 64
_MIN_CAPACITY = 1 << 20


class Arena:
    """A file in memory that grows on demand, and that the rank and its host each map as far as they use it.

    Only the rank allocates. It reuses the lowest free addresses, because touching new pages is slow.

    Attributes:
        descriptor: The file, by default a new one.
    """

    def __init__(self, descriptor: int | None = None) -> None:
        self.descriptor = _create_file() if descriptor is None else descriptor
        self._bytes, self._capacity = torch.empty(0, dtype=torch.uint8, device="cpu"), 0
        #: The (start, end) of each allocation, in ascending order.
        self._used: list[tuple[int, int]] = []

    def allocate(self, size: int) -> int:
        """Reserve ``size`` bytes and return their offset."""
        size, start = (size // _ALIGNMENT + 1) * _ALIGNMENT, 0
        for first, end in self._used:
            if first - start >= size:
                break
            start = end
        if start + size > self._capacity:
            os.ftruncate(self.descriptor, capacity := max(_MIN_CAPACITY, 2 * self._capacity, start + size))
            self._capacity = capacity
        bisect.insort(self._used, (start, start + size))
        return start

    def free(self, offset: int) -> None:
        """Release the allocation at ``offset``."""
        del self._used[bisect.bisect_left(self._used, (offset, 0))]

    def view(self, offset: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Return the ``numel`` elements at ``offset`` as a flat tensor."""
        mapped = self._bytes  # another thread may map the file again
        if (end := offset + numel * dtype.itemsize) >= mapped.numel():
            # Earlier views keep their own mapping of the same pages. An inference tensor could not be written later.
            with torch.inference_mode(False):
                mapped = self._bytes = torch.frombuffer(mmap.mmap(self.descriptor, 0), dtype=torch.uint8)
        return mapped[offset:end].view(dtype)

    def close(self) -> None:
        """Close the file in this process. Existing views stay valid."""
        os.close(self.descriptor)


def _create_file() -> int:
    # Unlike /dev/shm, which containers keep small, a memfd is limited only by the memory itself.
    if hasattr(os, "memfd_create"):
        return os.memfd_create("simdist")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
