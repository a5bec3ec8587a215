"""A sequence of bytes or tokens that consists of several arrays, which are not copied."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

import numpy as np

from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.token_files import Tokens


class TokenSequence:
    """The concatenation of one or more 1-D arrays of one dtype, such as memory-mapped files.

    Attributes:
        ends: The offset at which each array ends, [arrays].
    """

    def __init__(self, arrays: Iterable[Tokens]) -> None:
        self.arrays = tuple(arrays)
        self.dtype = self.arrays[0].dtype
        lengths = np.array([len(array) for array in self.arrays], np.int64)
        self.ends = lengths.cumsum()
        self._starts = self.ends - lengths

    def __len__(self) -> int:
        return int(self.ends[-1])

    def take(self, positions: Indices) -> Tokens:
        """Return the elements at ``positions``, in the same shape. This is fast if neighbors are in the same array."""
        if len(self.arrays) == 1:
            return self.arrays[0][positions]
        flat = positions.ravel()
        owners = np.searchsorted(self.ends, flat, "right")
        offsets = flat - self._starts[owners]
        changes = [0, *(np.flatnonzero(np.diff(owners)) + 1).tolist(), len(flat)]
        runs = [self.arrays[owners[start]][offsets[start:stop]] for start, stop in pairwise(changes)]
        return np.concatenate(runs).reshape(positions.shape)

    def select(self, ranges: Indices) -> TokenSequence:
        """Return a view of the elements in ``ranges``, which holds (start, stop) pairs, [ranges, 2]."""
        views = []
        for start, stop in ranges.tolist():
            for index in range(np.searchsorted(self.ends, start, "right"), np.searchsorted(self._starts, stop)):
                first = int(self._starts[index])
                views.append(self.arrays[index][max(start - first, 0) : stop - first])
        return TokenSequence(views or [self.arrays[0][:0]])

    def iter_chunks(self, size: int) -> Iterator[Tokens]:
        """Yield all elements in order, as views of at most ``size`` elements."""
        for array in self.arrays:
            for start in range(0, len(array), size):
                yield array[start : start + size]

    def numpy(self) -> Tokens:
        """Return all elements in one array, which is a copy if there are several."""
        return self.arrays[0] if len(self.arrays) == 1 else np.concatenate(self.arrays)


def locate_in_ranges(offsets: Indices, ranges: Indices) -> Indices:
    """Return how many elements of the ascending, disjoint ``ranges`` [ranges, 2] precede each of ``offsets``.

    This converts offsets in a sequence to those in its :meth:`TokenSequence.select`.

    >>> locate_in_ranges(np.array([0, 3, 6, 9, 20]), np.array([[2, 5], [8, 10]])).tolist()
    [0, 1, 3, 4, 5]
    """
    if not len(ranges):
        return np.zeros_like(offsets)
    lengths = ranges[:, 1] - ranges[:, 0]
    index = np.maximum(np.searchsorted(ranges[:, 0], offsets, "right") - 1, 0)
    located: Indices = (lengths.cumsum() - lengths)[index] + np.clip(offsets - ranges[index, 0], 0, lengths[index])
    return located
