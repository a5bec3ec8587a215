"""Chunked transfer of folders between the driver and Ray tasks, for clusters without a shared file system.

Chunks are a few MiB, so neither side holds a large folder in memory. Incoming files are staged next to the target and
moved into place once the transfer is complete.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

#: Maximum chunk size in bytes; each chunk is one Ray object.
CHUNK_BYTES = 8 << 20

#: A chunk: a file's relative path, and the bytes to append to that file.
FileChunk = tuple[str, bytes]


def list_transfer_files(folder: Path) -> frozenset[str]:
    """Return the relative paths of the files that :func:`iter_folder_chunks` sends."""
    return frozenset(name for name in _list_entries(folder) if (folder / name).is_file())


def iter_folder_chunks(folder: Path) -> Iterator[FileChunk]:
    """Yield the chunks of all files in a folder, or nothing if the folder does not exist."""
    for name in sorted(list_transfer_files(folder)):
        yield from iter_file_chunks(folder / name, name)


def iter_file_chunks(path: Path, name: str) -> Iterator[FileChunk]:
    """Yield the chunks of a file; an empty file yields one empty chunk."""
    with path.open("rb") as file:
        data = file.read(CHUNK_BYTES)
        yield name, data
        while data := file.read(CHUNK_BYTES):
            yield name, data


def write_chunk(piece: FileChunk, folder: Path, *, again: bool) -> None:
    """Write a chunk to its file in ``folder``.

    Args:
        again: append to the file, because earlier chunks of it have been written.
    """
    name, data = piece
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    with (folder / name).open("ab" if again else "wb") as file:
        file.write(data)


class FolderReceiver:
    """Staging area for a folder that is received in chunks.

    Args:
        target: the folder's final path; chunks are staged in a sibling folder.
    """

    def __init__(self, target: Path) -> None:
        self._target = target
        self._folder = target.with_name(f".{target.name}.arriving")
        self._received: set[str] = set()
        self.discard()

    def write(self, piece: FileChunk) -> None:
        """Write a chunk to the staging folder."""
        write_chunk(piece, self._folder, again=piece[0] in self._received)
        self._received.add(piece[0])

    def commit(self, sent: frozenset[str]) -> None:
        """Move the staged folder to the target path.

        Args:
            sent: files of the target that were sent to the Ray task as its input. They are replaced, and all other
                existing files are kept.

        Raises:
            FileExistsError: if a target that was empty has been filled in the meantime; the received files are kept
                next to it.
        """
        if not self._folder.exists():
            return
        old = self._target.with_name(f".{self._target.name}.old")
        others = _list_entries(self._target) - sent
        if others and not sent:
            kept = self._target.with_name(f"{self._target.name}.arrived")
            self._folder.replace(kept)
            raise FileExistsError(f"{self._target} was written to during the run; the results are in {kept}")
        for name in others - self._received:
            (self._folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self._target / name).replace(self._folder / name)
        if self._target.exists():
            self._target.replace(old)
        self._folder.replace(self._target)
        shutil.rmtree(old, ignore_errors=True)

    def discard(self) -> None:
        """Delete the staging folder."""
        shutil.rmtree(self._folder, ignore_errors=True)


def _list_entries(folder: Path) -> set[str]:
    """Return the relative paths of all files and symlinks under a folder."""
    paths = (path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir())
    return {path.relative_to(folder).as_posix() for path in paths}
