"""Folders on their way between the driver and a task, in pieces of a few MiB, where no file system is shared.

So neither side holds a big folder in memory. What arrives is written aside and takes its place when all of it is there.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

#: bytes of a file that travel as one object
PIECE = 8 << 20

#: a file's path in its folder, and bytes to put at its end
Piece = tuple[str, bytes]


def travelling(folder: Path) -> frozenset[str]:
    """Return which files of a folder :func:`pieces_of` sends."""
    return frozenset(name for name in _names(folder) if (folder / name).is_file())


def pieces_of(folder: Path) -> Iterator[Piece]:
    """Yield a folder's files; nothing where there is no folder."""
    for name in sorted(travelling(folder)):
        yield from pieces_of_file(folder / name, name)


def pieces_of_file(path: Path, name: str) -> Iterator[Piece]:
    """Yield a file's bytes; of an empty file one empty piece."""
    with path.open("rb") as file:
        data = file.read(PIECE)
        yield name, data
        while data := file.read(PIECE):
            yield name, data


def write(piece: Piece, folder: Path, *, again: bool) -> None:
    """Write a piece into a folder.

    Args:
        again: there were others of the same file.
    """
    name, data = piece
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    with (folder / name).open("ab" if again else "wb") as file:
        file.write(data)


class Arrival:
    """A folder that arrives piece by piece.

    Args:
        target: where it is to be; it is written beside that.
    """

    def __init__(self, target: Path) -> None:
        self._target = target
        self._folder = target.with_name(f".{target.name}.arriving")
        self._begun: set[str] = set()
        self.drop()

    def take(self, piece: Piece) -> None:
        """Write a piece."""
        write(piece, self._folder, again=piece[0] in self._begun)
        self._begun.add(piece[0])

    def settle(self, sent: frozenset[str]) -> None:
        """Put what has arrived in its place.

        Args:
            sent: files that were there and have travelled to the task: these are replaced. All others stay.

        Raises:
            FileExistsError: when another one has come into the place of a new folder; what has arrived is kept.
        """
        if not self._folder.exists():
            return
        old = self._target.with_name(f".{self._target.name}.old")
        others = _names(self._target) - sent
        if others and not sent:
            kept = self._target.with_name(f"{self._target.name}.arrived")
            self._folder.replace(kept)
            raise FileExistsError(f"{self._target} holds something that came meanwhile; the results are in {kept}")
        for name in others - self._begun:
            (self._folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self._target / name).replace(self._folder / name)
        if self._target.exists():
            self._target.replace(old)
        self._folder.replace(self._target)
        shutil.rmtree(old, ignore_errors=True)

    def drop(self) -> None:
        """Forget what has arrived."""
        shutil.rmtree(self._folder, ignore_errors=True)


def _names(folder: Path) -> set[str]:
    """Return everything below a folder but folders."""
    found = (path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir())
    return {path.relative_to(folder).as_posix() for path in found}
