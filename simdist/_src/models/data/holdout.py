"""The choice of validation data in a corpus whose files do not name any."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Literal, TypeAlias

import numpy as np

from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.token_sequence import TokenSequence

#: Whether the validation data is spread over all files and places of a corpus, or is the end of the corpus.
Holdout: TypeAlias = Literal["spread", "end"]

#: Fraction of a corpus that is held out for validation.
VALIDATION_FRACTION = 0.1

#: Up to this many files are sources, each of which is validated on. More are documents, which are kept whole.
_MAX_SOURCES = 256
#: A corpus of n elements has about sqrt(n / _BLOCK_SCALE) blocks. More blocks reach smaller sources within a file, and
#: longer ones break fewer windows.
_BLOCK_SCALE = 1024


def hold_out_end(length: int) -> Indices:
    """Return the (start, stop) of the last tenth of a corpus, [1, 2]."""
    return np.array([[length - int(length * VALIDATION_FRACTION), length]])


def hold_out_spread(data: TokenSequence, document_ends: Indices, is_text: bool) -> Indices:
    """Return the (start, stop) of the last tenth of each block of each file, [blocks, 2].

    A file can itself be ordered by source, so a large one has several blocks.

    Args:
        data: The corpus, with one array per file.
        document_ends: The offsets at which records or files end, in order. A range is moved to those that are near.
        is_text: Whether the elements are bytes of text, which must not be cut within a UTF-8 character.
    """
    total = len(data)
    blocks = min(math.isqrt(total // _BLOCK_SCALE), _MAX_SOURCES)
    ranges = []
    for start, stop in pairwise([0, *(data.ends.tolist() if len(data.ends) <= _MAX_SOURCES else [total])]):
        count = max(1, blocks * (stop - start) // total)
        for first, last in pairwise(start + (stop - start) * block // count for block in range(count + 1)):
            size = int((last - first) * VALIDATION_FRACTION)
            end = _find_nearest(document_ends, last, size // 2)
            ranges.append((_find_nearest(document_ends, end - size, size // 2), end))
    cuts = np.array(ranges, np.int64)
    for _ in range(3 if is_text else 0):
        is_inside = (cuts > 0) & (cuts < total)
        cuts -= is_inside & (data.take(np.where(is_inside, cuts, 0)) & 0xC0 == 0x80)
    return cuts


def find_complement(ranges: Indices, length: int) -> Indices:
    """Return the (start, stop) of the gaps before, between and after the ascending ``ranges``, [ranges + 1, 2].

    >>> find_complement(np.array([[2, 5], [8, 10]]), 10).tolist()
    [[0, 2], [5, 8], [10, 10]]
    """
    return np.concatenate([[0], ranges.ravel(), [length]]).reshape(-1, 2)


def _find_nearest(candidates: Indices, offset: int, reach: int) -> int:
    """Return the candidate that is nearest to ``offset`` if it is within ``reach``, and otherwise ``offset``."""
    index = int(np.searchsorted(candidates, offset))
    neighbors: list[int] = candidates[max(index - 1, 0) : index + 1].tolist()
    nearest = min(neighbors, key=lambda candidate: abs(candidate - offset))
    return nearest if abs(nearest - offset) <= reach else offset
