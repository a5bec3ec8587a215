"""Storage of a checkpoint's ``torch.save`` archives (*blocks*), such that equal tensors are stored only once.

The contents of each large tensor are cut out of its archive and stored in *parts*, which are named after their SHA-256.
Replicas with equal state therefore share their parts without comparing anything. The rest of the archive is the
block's own file, and inserting the parts into it gives the archive again, byte for byte.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
import struct
import zipfile
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

from simdist.errors import RunError

BLOCK_FILE = "block-{}.pt"
_PART_FILE = "part-{}.bin"
#: Smaller tensors stay in the block's own file.
MIN_PART_BYTES = 2**18
MAX_PART_BYTES = 2**24
_READ_BYTES = 2**20
#: A ZIP entry's local header, which ends in the lengths of the two fields between it and the entry's contents.
_ZIP_HEADER = struct.Struct("<26xHH")


class FileDigest(NamedTuple):
    """The size in bytes and the SHA-256 of a file."""

    size: int
    sha256: str


def digest_file(path: Path) -> FileDigest:
    """Return the size and hash of a file, without holding it in memory."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(_READ_BYTES):
            digest.update(chunk)
        return FileDigest(file.tell(), digest.hexdigest())


def is_part(name: str) -> bool:
    """Return whether a file name, without its folder, is that of a part."""
    return re.fullmatch(_PART_FILE.format("[0-9a-f]{64}"), name) is not None


def _digest_bytes(data: memoryview) -> FileDigest:
    return FileDigest(len(data), hashlib.sha256(data).hexdigest())


@dataclass(frozen=True)
class StoredBlock:
    """An archive in a checkpoint's folder, which is read only on demand.

    Attributes:
        name: The block's own file.
        parts: The file of each part in order, with the offset in the block's own file at which it belongs.
        files: The digests of all these files, by name.
        contents: The contents of those files that this process cannot read from ``folder``.
    """

    folder: Path
    name: str
    parts: Sequence[tuple[int, str]]
    files: Mapping[str, FileDigest]
    contents: Mapping[str, bytes | bytearray] = field(default_factory=dict)

    def open(self) -> io.BufferedReader:
        """Return the archive as a seekable file."""
        return io.BufferedReader(_ArchiveReader(self))

    def __bytes__(self) -> bytes:
        with self.open() as file:
            return file.read()


class _ArchiveReader(io.RawIOBase):
    """A read-only file that joins a block's own file and its parts."""

    def __init__(self, block: StoredBlock) -> None:
        self._block = block
        #: The file, offset and length of each consecutive piece of the archive.
        self._pieces: list[tuple[str, int, int]] = []
        done = 0
        for offset, name in block.parts:
            self._pieces += [(block.name, done, offset - done), (name, 0, block.files[name].size)]
            done = offset
        self._pieces.append((block.name, done, block.files[block.name].size - done))
        self._starts = [0, *accumulate(length for *_, length in self._pieces)]
        self._position = 0
        self._failure: RunError | None = None

    def close(self) -> None:
        """Raise the error of a failed download again, which ``torch.load`` would report as a damaged archive."""
        failure = None if self.closed else self._failure
        super().close()
        if failure is not None:
            raise failure

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._starts[-1]}[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        index = bisect_right(self._starts, self._position) - 1
        if index >= len(self._pieces):
            return 0
        name, offset, _ = self._pieces[index]
        offset += self._position - self._starts[index]
        target = memoryview(buffer)[: self._starts[index + 1] - self._position]
        if name in self._block.contents:
            count = len(target)
            try:
                target[:] = memoryview(self._block.contents[name])[offset : offset + count]
            except RunError as error:
                self._failure = error
                raise
        else:
            with (self._block.folder / name).open("rb") as file:
                file.seek(offset)
                count = file.readinto(target)
        self._position += count
        return count


def split_block(folder: Path, number: int, archive: bytes) -> tuple[StoredBlock, dict[str, memoryview]]:
    """Return how the block ``number`` is stored in ``folder``, and the contents of its files. Nothing is written."""
    view = memoryview(archive)
    own = bytearray()
    done = 0
    parts = []
    files = {}
    contents = {}
    with zipfile.ZipFile(io.BytesIO(archive)) as reader:
        entries = sorted(reader.infolist(), key=lambda entry: entry.header_offset)
    for entry in entries:
        if entry.compress_size < MIN_PART_BYTES:
            continue
        start = entry.header_offset + _ZIP_HEADER.size + sum(_ZIP_HEADER.unpack_from(archive, entry.header_offset))
        own += view[done:start]
        done = start + entry.compress_size
        for offset in range(start, done, MAX_PART_BYTES):
            part = view[offset : min(offset + MAX_PART_BYTES, done)]
            digest = _digest_bytes(part)
            name = _PART_FILE.format(digest.sha256)
            parts.append((len(own), name))
            files[name] = digest
            contents[name] = part
    own += view[done:]
    name = BLOCK_FILE.format(number)
    contents[name] = memoryview(own)
    files[name] = _digest_bytes(contents[name])
    return StoredBlock(folder, name, parts, files), contents


def write_new_file(path: Path, chunks: Iterable[bytes | memoryview]) -> None:
    """Write a file to the disk, unless it exists: another process that holds the same part may have come first."""
    with suppress(FileExistsError), path.open("xb") as file:
        file.writelines(chunks)
        file.flush()
        os.fsync(file.fileno())


def write_blocks(folder: Path, blocks: Iterable[tuple[range, bytes | StoredBlock]]) -> list[tuple[range, StoredBlock]]:
    """Store the archive of each range of workers in ``folder``, holding one at a time."""
    stored = []
    for number, (workers, archive) in enumerate(blocks):
        block, contents = split_block(folder, number, bytes(archive))
        for name, data in contents.items():
            write_new_file(folder / name, [data])
        stored.append((workers, block))
    return stored
