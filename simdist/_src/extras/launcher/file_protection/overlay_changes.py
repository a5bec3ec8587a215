"""What becomes of the changes that overlays have received: new files are put in place, and the rest is left out."""

from __future__ import annotations

import filecmp
import os
import shutil
import stat
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress

from simdist._src.extras.launcher.file_protection.overlays import ORIGIN
from simdist._src.extras.launcher.file_protection.scratch import PARTIAL_DOWNLOAD, is_stand_in

_OPAQUE = "user.overlay.opaque"
#: SQLite would apply such a file to the existing database of the same name.
_JOURNALS = ("-journal", "-wal", "-shm")


class OverlayChanges:
    """The changes of a script whose processes have ended.

    Args:
        layers: The directories that had an overlay, each with its upper folder.
        moved: Existing files that the script may have given a new name in a way that left no trace.
        ignored: A directory whose changes do not matter.

    Attributes:
        spared: The paths whose changes are left out.
        lost: The new files that could not be put in place, each with the reason.
    """

    def __init__(self, layers: Mapping[str, str], moved: Iterable[str], ignored: str) -> None:
        self.spared: list[str] = []
        self.lost: dict[str, str] = {}
        self._ignored = ignored
        self._new: list[tuple[str, str]] = []
        #: The existing files that may have a new name, by size and modification time, which a move keeps.
        self._displaced: dict[tuple[int, int], list[str]] = defaultdict(list)
        #: The inodes in the upper folders that have the name of an existing file.
        self._taken: set[int] = set()
        for path in moved:
            self._displace(path)
        for folder, upper in layers.items():
            self._compare_folder(upper, folder, False)

    def create_new_files(self) -> None:
        """Put the new files in place. None replaces a file, even one that has appeared in the meantime."""
        for source, path in self._new:
            self._create(source, path)

    def _compare_folder(self, upper: str, folder: str, is_replaced: bool) -> None:
        os.chmod(upper, stat.S_IRWXU)
        names = sorted(os.listdir(upper))
        if is_replaced:
            with suppress(OSError):
                for name in sorted({*os.listdir(folder)} - {*names}):
                    self._spare(os.path.join(folder, name))
        for name in names:
            if (path := os.path.join(folder, name)) != self._ignored:
                with suppress(FileNotFoundError):  # a daemon of the script is still at work
                    self._compare(os.path.join(upper, name), path, is_replaced)

    def _compare(self, source: str, path: str, is_replaced: bool) -> None:
        new = os.lstat(source)
        try:
            old = os.lstat(path)
        except OSError:
            self._new.append((source, path))
            return
        is_own = (new.st_uid, new.st_gid) == (old.st_uid, old.st_gid)  # the copy of a foreign file has another mode
        has_new_mode = is_own and new.st_mode != old.st_mode
        if stat.S_ISDIR(new.st_mode) and stat.S_ISDIR(old.st_mode):
            if has_new_mode:
                self.spared.append(path)
            self._compare_folder(source, path, is_replaced or _has_attribute(source, _OPAQUE))
            return
        self._taken.add(new.st_ino)
        if has_new_mode or _identify(new) != _identify(old):
            self._spare(path)

    def _spare(self, path: str) -> None:
        self.spared.append(path)
        self._displace(path)

    def _displace(self, path: str) -> None:
        with suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                for name in os.listdir(path):
                    self._displace(os.path.join(path, name))
            else:
                self._displaced[_identify(status)].append(path)

    def _create(self, source: str, path: str) -> bool:
        """Create ``path`` from ``source``, and return False if it is left out."""
        try:
            status = os.lstat(source)
            if stat.S_ISDIR(status.st_mode):
                return self._create_folder(source, path, status)
            if not (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):  # a socket, or a deletion's mark
                return True
            if self._is_old(source, path, status) or (stat.S_ISREG(status.st_mode) and is_stand_in(source)):
                self.spared.append(path)
                return False
            _create_file(source, path)
        except FileExistsError:
            self.spared.append(path)
        except OSError as error:
            if os.path.lexists(source):
                self.lost[path] = error.strerror or str(error)
        return True

    def _create_folder(self, source: str, path: str, status: os.stat_result) -> bool:
        os.chmod(source, stat.S_IRWXU)
        os.mkdir(path, stat.S_IMODE(status.st_mode) | stat.S_IRWXU)
        created = [self._create(os.path.join(source, x), os.path.join(path, x)) for x in sorted(os.listdir(source))]
        if created and not any(created):  # such as an existing directory under a new name
            os.rmdir(path)
            return False
        with suppress(OSError):  # the file system has no modes
            os.chmod(path, stat.S_IMODE(status.st_mode) | os.stat(path).st_mode & stat.S_ISGID)
        return True

    def _is_old(self, source: str, path: str, status: os.stat_result) -> bool:
        """Return whether ``source`` is an existing file under a new name, or belongs to one."""
        if os.path.exists(path + PARTIAL_DOWNLOAD):  # the script has completed it
            return False
        if status.st_ino in self._taken or _has_attribute(source, ORIGIN):
            return True
        if path.endswith(_JOURNALS) and os.path.lexists(database := source.rpartition("-")[0]):
            return os.lstat(database).st_ino in self._taken
        return any(_has_same_content(source, old) for old in self._displaced.get(_identify(status), ()))


def _identify(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns


def _has_attribute(path: str, name: str) -> bool:
    with suppress(OSError):
        return name in os.listxattr(path, follow_symlinks=False)
    return False


def _has_same_content(first: str, second: str) -> bool:
    with suppress(OSError):
        if os.path.islink(first):
            return os.readlink(first) == os.readlink(second)
        return filecmp.cmp(first, second, shallow=False)
    return False


def _create_file(source: str, path: str) -> None:
    """Create ``path``, or raise FileExistsError."""
    if os.path.islink(source):
        os.symlink(os.readlink(source), path)
        return
    with suppress(OSError):
        os.removexattr(source, ORIGIN)
    if not os.stat(os.path.dirname(path)).st_mode & stat.S_ISGID:  # only a copy gets the directory's group
        with suppress(OSError):  # such as another file system
            os.link(source, path)
            return
    with open(source, "rb") as data, open(path, "xb") as file:
        try:
            shutil.copyfileobj(data, file)
            file.flush()
        except BaseException:
            os.remove(path)
            raise
    with suppress(OSError):
        shutil.copystat(source, path)
