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
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import IO, Any, NamedTuple

from simdist._src.base.errors import RunError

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
    contents: Mapping[str, bytes | bytearray | memoryview] = field(default_factory=dict)

    def open(self, *, skips_parts: bool = False) -> io.BufferedReader:
        """Return the archive as a seekable file. With ``skips_parts``, it has zeros in place of its parts."""
        return io.BufferedReader(_ArchiveReader(self, skips_parts=skips_parts))

    def read_records(self, targets: Mapping[int, memoryview], known: dict[str, memoryview]) -> None:
        """Fill each of ``targets`` from its offset in the archive.

        Args:
            known: The memory into which each part has been read, so that none is read twice. It is updated.
        """
        with _ArchiveReader(self, known=known) as reader:
            for offset, target in targets.items():
                reader.seek(offset)
                done = 0
                while done < len(target):
                    if not (count := reader.readinto(target[done:])):
                        raise EOFError(f"{self.name} ends within a tensor")
                    done += count

    def list_parts(self, records: Iterable[range]) -> set[str]:
        """Return the parts that hold the given bytes of the archive."""
        sizes = accumulate((self.files[name].size for _, name in self.parts), initial=0)
        starts = [offset + before for (offset, _), before in zip(self.parts, sizes, strict=False)]
        spans = (self.parts[bisect_left(starts, record.start) : bisect_left(starts, record.stop)] for record in records)
        return {name for span in spans for _, name in span}

    def __bytes__(self) -> bytes:
        with self.open() as file:
            return file.read()


class _ArchiveReader(io.RawIOBase):
    """A read-only file that joins a block's own file and its parts."""

    def __init__(
        self, block: StoredBlock, *, skips_parts: bool = False, known: dict[str, memoryview] | None = None
    ) -> None:
        self._block = block
        self._skips_parts = skips_parts
        self._known = known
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
        is_in_part = name != self._block.name
        count = len(target)
        if is_in_part and self._skips_parts:
            target[:] = bytes(count)
        elif self._known is not None and name in self._known:
            target[:] = self._known[name][offset : offset + count]
        else:
            count = self._read_file(name, offset, target)
            if is_in_part and self._known is not None and count == self._block.files[name].size:
                self._known[name] = target
        self._position += count
        return count

    def _read_file(self, name: str, offset: int, target: memoryview) -> int:
        if name not in self._block.contents:
            with (self._block.folder / name).open("rb") as file:
                file.seek(offset)
                return file.readinto(target)
        try:
            target[:] = memoryview(self._block.contents[name])[offset : offset + len(target)]
        except RunError as error:
            self._failure = error
            raise
        return len(target)


def locate_records(archive: IO[bytes]) -> dict[str, range]:
    """Return the bytes that hold the contents of each entry of an uncompressed archive, in their order in it."""
    with zipfile.ZipFile(archive) as reader:
        entries = sorted(reader.infolist(), key=lambda entry: entry.header_offset)
    records = {}
    for entry in entries:
        archive.seek(entry.header_offset)
        start = entry.header_offset + _ZIP_HEADER.size + sum(_ZIP_HEADER.unpack(archive.read(_ZIP_HEADER.size)))
        records[entry.filename] = range(start, start + entry.compress_size)
    return records


def split_block(folder: Path, number: int, archive: bytes | memoryview) -> tuple[StoredBlock, dict[str, memoryview]]:
    """Return how the block ``number`` is stored in ``folder``, and the contents of its files. Nothing is written."""
    view = memoryview(archive)
    own = bytearray()
    done = 0
    parts = []
    files = {}
    contents = {}
    whole = StoredBlock(
        folder, "", (), {"": FileDigest(len(view), "")}, {"": view}
    )  # unlike BytesIO, it copies nothing
    for record in locate_records(whole.open()).values():
        if len(record) < MIN_PART_BYTES:
            continue
        own += view[done : record.start]
        done = record.stop
        for offset in record[::MAX_PART_BYTES]:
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
