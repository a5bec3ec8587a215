"""The temporary folder of a launch with ``--shapes-only``, through which its processes agree on the user's files."""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

#: Near the start of each file that stands in for a checkpoint. Such files are not kept.
NO_WEIGHTS = "no weights: written under simdist launch --shapes-only"
#: The endings of locks and of partial downloads, which belong to whichever process uses them.
LOCK = ".lock"
PARTIAL_DOWNLOAD = ".incomplete"


@dataclass
class Protection:
    """How the user's files are protected. All paths are absolute and free of symlinks.

    Attributes:
        layers: The directories that have an overlay, each with the folder that receives its changes.
        exposed: The mounts and files below those directories that the overlay does not include.
        failed: The directories that needed an overlay, but did not get one.
        obstacle: Why there are no overlays at all, if there are none.
        watched: The signatures of the files near the script that have no overlay, from before it started.
    """

    layers: dict[str, str] = field(default_factory=dict)
    exposed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    obstacle: str = ""
    watched: dict[str, str] = field(default_factory=dict)

    def covers(self, path: str) -> bool:
        """Return whether an overlay receives the changes to ``path``."""
        for place in iter_ancestors(path):
            if place in self.layers:
                return True
            if place in self.exposed:
                return False
        return False


class Scratch:
    """The layout of the temporary folder.

    Attributes:
        shared: The only part that the script's processes use. It has no overlay.
        start: An empty file whose modification time is the start of the launch.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        self.shared = self.folder / "shared"
        self.start = self.shared / "start"
        self._places = self.shared / "places.json"
        self._protection = self.shared / "protection.json"
        self._journal = self.shared / "journal"

    def create(self, places: list[str]) -> None:
        """Fill the folder. ``places`` are the paths that the script is likely to use."""
        self.shared.mkdir()
        self._places.write_text(json.dumps(places))
        self._journal.touch()
        self.write_protection(Protection())
        self.start.touch()

    def read_places(self) -> list[str]:
        """Return the argument of :meth:`create`."""
        return list(json.loads(self._places.read_text()))

    def write_protection(self, protection: Protection) -> None:
        """Store ``protection`` atomically, because the host may be killed at any time."""
        draft = self._protection.with_suffix(".draft")
        draft.write_text(json.dumps(asdict(protection)))
        draft.replace(self._protection)

    def read_protection(self) -> Protection:
        """Return what the host has set up."""
        return Protection(**json.loads(self._protection.read_text()))

    def record_spared(self, path: str) -> None:
        """Note that a change to ``path`` was left out. Any process can call this."""
        with self._journal.open("ab") as journal:
            journal.write(os.fsencode(path) + b"\0")

    def read_spared(self) -> list[str]:
        """Return the arguments of :meth:`record_spared`, in order."""
        return [os.fsdecode(path) for path in self._journal.read_bytes().split(b"\0")[:-1]]


def iter_ancestors(path: str) -> Iterator[str]:
    """Yield an absolute path, and then each directory above it."""
    yield path
    while path != (parent := os.path.dirname(path)):
        path = parent
        yield path


def is_within(path: str, folder: str) -> bool:
    """Return whether ``path`` is ``folder`` or lies below it."""
    return path == folder or path.startswith(os.path.join(folder, ""))


def read_signature(path: str) -> str | None:
    """Return the mode, size and modification time of a file or link, which a move keeps, or None if there is none."""
    with suppress(OSError):
        status = os.lstat(path)
        return f"{status.st_mode} {status.st_size} {status.st_mtime_ns}"
    return None


def unlock_folders(folder: str | Path) -> None:
    """Give the owner access to all directories below ``folder``, so that it can be deleted."""
    for parent, names, _ in os.walk(folder):
        for name in names:
            if not os.path.islink(path := os.path.join(parent, name)):
                with suppress(OSError):
                    os.chmod(path, stat.S_IRWXU)


def is_stand_in(path: str | os.PathLike[str]) -> bool:
    """Return whether a regular file was written in place of a checkpoint."""
    with suppress(OSError), open(path, "rb") as file:
        return NO_WEIGHTS.encode() in file.read(128)
    return False
