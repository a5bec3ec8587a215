"""Shared memory through which one rank exchanges tensors with its host."""

from __future__ import annotations

import bisect
import mmap
import os
import tempfile

import torch
from torch import Tensor

_ALIGNMENT = 64


class Arena:
    """A shared mapping as large as the machine's memory, of which only the pages in use exist. It survives a fork.

    Only the rank allocates. It reuses the lowest free addresses, because touching new pages is slow.
    """

    def __init__(self) -> None:
        size = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        # Unlike /dev/shm, which containers keep small, a memfd is limited only by the memory itself.
        with (
            open(os.memfd_create("simdist"), "r+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile() as file
        ):
            file.truncate(size)
            self._bytes = torch.frombuffer(mmap.mmap(file.fileno(), size), dtype=torch.uint8)
        #: The (start, end) of each allocation, in ascending order.
        self._used: list[tuple[int, int]] = []

    def allocate(self, size: int) -> int:
        """Reserve ``size`` bytes and return their offset."""
        size, start = (size // _ALIGNMENT + 1) * _ALIGNMENT, 0
        for first, end in self._used:
            if first - start >= size:
                break
            start = end
        bisect.insort(self._used, (start, start + size))
        return start

    def free(self, offset: int) -> None:
        """Release the allocation at ``offset``."""
        del self._used[bisect.bisect_left(self._used, (offset, 0))]

    def view(self, offset: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Return the ``numel`` elements at ``offset`` as a flat tensor."""
        return self._bytes[offset : offset + numel * dtype.itemsize].view(dtype)
