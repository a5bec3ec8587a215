"""The hash and the range of a corpus's tokens. Those of large token files are computed once and cached."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from simdist._src.base.machine.user_cache import get_cache_folder, store_in_cache
from simdist._src.models.data.token_files import Tokens
from simdist._src.models.data.token_sequence import TokenSequence

#: Number of tokens that are hashed and range-checked at a time.
_CHUNK = 1 << 23
#: Token files of at most this size are hashed in a fraction of a second.
LARGE_BYTES = 1 << 26
_MAX_CACHE_BYTES = 1 << 20


class CorpusDigest(NamedTuple):
    """The SHA-256 of a corpus, and its smallest and largest token, which are 0 and -1 if it is empty."""

    sha256: str
    lowest: int
    highest: int


def compute_digest(splits: Sequence[TokenSequence], prefix: bytes, in_parallel: bool = False) -> CorpusDigest:
    """Hash ``prefix`` and the splits in order, as little-endian integers.

    Args:
        in_parallel: Whether to hash the hashes of chunks instead, which all cores can compute.
    """

    def scan(chunk: Tokens) -> tuple[bytes | memoryview, int, int]:
        return hashlib.sha256(chunk).digest() if in_parallel else chunk.data, int(chunk.min()), int(chunk.max())

    digest = hashlib.sha256(prefix)
    lowest = 0
    highest = -1
    chunks = (chunk for split in splits for chunk in split.iter_chunks(_CHUNK))
    with ThreadPoolExecutor() as threads:
        for data, low, high in threads.map(scan, chunks) if in_parallel else map(scan, chunks):
            digest.update(data)
            lowest = min(lowest, low)
            highest = max(highest, high)
    return CorpusDigest(digest.hexdigest(), lowest, highest)


def load_digest(
    splits: Sequence[TokenSequence], prefix: bytes, paths: Sequence[Path], in_parallel: bool
) -> CorpusDigest:
    """Return :func:`compute_digest` for splits of the token files ``paths``, which are read only if one has changed."""
    # Unlike the modification time, the time of the last status change cannot be restored after an edit.
    stamps = [(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for stat in map(Path.stat, paths)]
    layout = [(split.dtype.str, split.ends.tolist()) for split in splits]
    key = hashlib.sha256(repr((paths, stamps, layout, prefix, in_parallel)).encode()).hexdigest()
    file = get_cache_folder("digests") / f"{key}.json"
    with suppress(OSError, ValueError, TypeError):
        digest = CorpusDigest(*json.loads(file.read_bytes()))
        file.touch()
        return digest
    digest = compute_digest(splits, prefix, in_parallel)
    text = json.dumps(digest)
    with suppress(OSError):  # a full or read-only disk only costs time
        store_in_cache(file, lambda draft: draft.write_text(text), len(text), _MAX_CACHE_BYTES)
    return digest
