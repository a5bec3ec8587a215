"""The mounts of this machine, and bounded searches for the directories and files that a script could change."""

from __future__ import annotations

import getpass
import itertools
import os
import re
import stat
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from simdist._src.extras.launcher.file_protection.namespaces import read_ids
from simdist._src.extras.launcher.file_protection.scratch import iter_ancestors, read_signature

#: The most entries that a search visits in all, and in one directory.
MAX_ENTRIES = 5000
MAX_FOLDER_ENTRIES = 1000
#: File systems and directories that are interfaces of the kernel rather than storage.
_KERNEL_TYPES = frozenset({"autofs", "devpts", "devtmpfs", "hugetlbfs", "mqueue", "nsfs", "proc", "rpc_pipefs"})
_KERNEL_PATHS = re.compile(r"/dev$|/(proc|sys)(/|$)")
#: Large trees in which a search would not find the user's data.
_SYSTEM_FOLDERS = frozenset({"/boot", "/dev", "/etc", "/nix", "/proc", "/snap", "/sys", "/usr", "/var/lib"})
_TOOL_FOLDERS = frozenset({".git", "__pycache__", "node_modules", "site-packages"})


class Mount(NamedTuple):
    """A mounted file system.

    Attributes:
        is_visible: False if a later mount hides it, or if the user cannot reach it.
        holds_files: Whether it stores files and is not read-only.
    """

    path: str
    kind: str
    is_visible: bool
    holds_files: bool


def list_mounts() -> list[Mount]:
    """Return the mounts of this process. This needs Linux."""
    mounts = []
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        fields = line.split(b" ")
        path = os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), fields[4]))
        kind = fields[fields.index(b"-") + 1].decode()
        holds_files = fields[5].startswith(b"rw") and kind not in _KERNEL_TYPES and not _KERNEL_PATHS.match(path)
        mounts.append(Mount(path, kind, _read_mount_id(path) == int(fields[0]), holds_files))
    return mounts


def _read_mount_id(path: str) -> int | None:
    try:
        descriptor = os.open(path, os.O_PATH)
    except OSError:
        return None
    try:
        return int(Path(f"/proc/self/fdinfo/{descriptor}").read_text().partition("mnt_id:")[2].split()[0])
    finally:
        os.close(descriptor)


def list_entries(folder: str, limit: int = MAX_FOLDER_ENTRIES) -> list[os.DirEntry[str]]:
    """Return up to ``limit`` entries of a directory, or none if it cannot be read."""
    with suppress(OSError), os.scandir(folder) as entries:
        return list(itertools.islice(entries, limit))
    return []


def _search(starts: Iterable[str], visit: Callable[[str], bool]) -> None:
    """Call ``visit`` on real paths, breadth first and through symlinks. It returns whether to enter a directory."""
    waiting = deque(map(os.path.realpath, starts))
    seen: set[str] = set()
    budget = MAX_ENTRIES
    while waiting:
        path = waiting.popleft()
        if path in seen or path in _SYSTEM_FOLDERS or _KERNEL_PATHS.match(path):
            continue
        seen.add(path)
        with suppress(OSError):
            if visit(path) and budget > 0 and os.path.basename(path) not in _TOOL_FOLDERS:
                entries = list_entries(path)
                budget -= len(entries)
                waiting += [os.path.realpath(entry) if entry.is_symlink() else entry.path for entry in entries]


def watch_files(places: Iterable[str], is_covered: Callable[[str], bool]) -> dict[str, str]:
    """Return the signatures of the files in and below ``places``, except for the covered ones."""
    signatures = {}

    def visit(path: str) -> bool:
        if os.path.isdir(path):
            return True
        if not is_covered(path) and os.path.isfile(path) and (signature := read_signature(path)):
            signatures[path] = signature
        return False

    _search(places, visit)
    return signatures


class Survey:
    """What the user can write to. Create it before entering a user namespace, which hides the owners of files.

    An overlay cannot change a *foreign* file or directory, whose owner or group the namespace does not map, nor
    anything below one. The search therefore goes through foreign directories, and through all near the script.

    Args:
        places: The paths that the script is likely to use.

    Attributes:
        writable: The directories in which the user can change something.
        foreign: The foreign files that the user can write, and the foreign directories that are or lead to writable
            ones, each with a mode that gives its owner the user's access.
        endpoints: Sockets and named pipes, which do not reach their other end through an overlay.
    """

    def __init__(self, places: list[str]) -> None:
        self.mounts = list_mounts()
        self.writable: set[str] = set()
        self.foreign: dict[str, int] = {}
        self.endpoints: set[str] = set()
        self._users = _list_mapped_ids("uid_map", os.geteuid())
        self._groups = _list_mapped_ids("gid_map", os.getegid())
        roots = [mount.path for mount in self.mounts if mount.is_visible and mount.holds_files]
        named = [value for value in os.environ.values() if value.startswith("/") and ":" not in value]
        near = [places[0], *(path for path in map(_find_existing, places) if path != "/")]
        far = [*map(_find_existing, [os.path.expanduser("~"), *named]), *roots, *_list_own_folders(roots)]
        _search([*near, *_list_sockets()], self._visit)
        _search([*far, *near, "/tmp", "/var/tmp"], lambda path: self._visit(path) and self._is_foreign(os.stat(path)))
        self._add_ancestors()

    def _is_foreign(self, status: os.stat_result) -> bool:
        has_user = any(status.st_uid in ids for ids in self._users)
        has_group = any(status.st_gid in ids for ids in self._groups)
        return not (has_user and has_group)

    def _visit(self, path: str) -> bool:
        status = os.stat(path)
        is_folder = stat.S_ISDIR(status.st_mode)
        if stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode):
            self.endpoints.add(path)
        elif (is_folder or stat.S_ISREG(status.st_mode)) and os.access(path, os.W_OK):
            self.writable.add(path if is_folder else os.path.dirname(path))
            if self._is_foreign(status):
                self.foreign[path] = _translate_mode(path, status)
        return is_folder

    def _add_ancestors(self) -> None:
        """Add the directories above the writable ones, so that an overlay starts as high as it can."""
        for path in {place for folder in self.writable for place in iter_ancestors(folder)}:
            with suppress(OSError):
                self._visit(path)
                if self._is_foreign(status := os.stat(path)):
                    self.foreign[path] = _translate_mode(path, status)


def _list_mapped_ids(table: str, own: int) -> list[range]:
    """Return the IDs that the launch's namespace will map. Only root can map those of others."""
    return read_ids(table) if os.geteuid() == 0 else [range(own, own + 1)]


def _translate_mode(path: str, status: os.stat_result) -> int:
    rights = {os.R_OK: stat.S_IRUSR, os.W_OK: stat.S_IWUSR, os.X_OK: stat.S_IXUSR}
    granted = sum(bit for right, bit in rights.items() if os.access(path, right))
    return stat.S_IMODE(status.st_mode) & ~stat.S_IRWXU | granted


def _find_existing(path: str) -> str:
    """Return ``path``, or the nearest directory above it if the script has yet to create it."""
    path = os.path.abspath(path)  # The parents of a relative path end in "", which never exists.
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _list_own_folders(roots: list[str]) -> list[str]:
    """Return paths such as ``/scratch/USER``, which a search would miss among thousands of users."""
    with suppress(KeyError, OSError):  # the user has no name
        user = getpass.getuser()
        return [os.path.join(root, parent, user) for root in roots for parent in ("", "users")]
    return []


def _list_sockets() -> list[str]:
    with suppress(OSError):
        paths = re.findall(rb"^(?:\S+ +){7}(/.*)$", Path("/proc/net/unix").read_bytes(), re.MULTILINE)
        return [os.fsdecode(path) for path in dict.fromkeys(paths)]
    return []
