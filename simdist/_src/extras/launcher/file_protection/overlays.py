"""Protection of the user's files by the kernel, which includes native writers and subprocesses.

The host builds a *view* of the whole file system in a private mount namespace, and makes it its root. In the view, each
directory that the user can change has an overlay, so the script sees its changes, but they go to the temporary folder.
:mod:`simdist._src.extras.launcher.file_protection.overlay_changes` later takes the new files from there, and
:mod:`simdist._src.extras.launcher.file_protection.file_guard` protects what has no overlay. This module does not import
PyTorch.
"""

from __future__ import annotations

import heapq
import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path

from simdist._src.extras.launcher.file_protection import namespaces
from simdist._src.extras.launcher.file_protection.file_survey import (
    MAX_FOLDER_ENTRIES,
    Survey,
    list_entries,
    watch_files,
)
from simdist._src.extras.launcher.file_protection.scratch import (
    Protection,
    Scratch,
    is_within,
    iter_ancestors,
    unlock_folders,
)

OPT_OUT = "SIMDIST_NO_OVERLAY"
#: The attribute of a file in an overlay's upper folder that began as a copy of an existing one.
ORIGIN = "user.overlay.origin"
#: The bytes of existing files that are copied into memory because an overlay cannot take them from their place.
_MAX_COPIED_BYTES = 2**25
_MAX_LAYERS = 512


def protect_files(folder: str) -> None:
    """Set up overlays for this process, which must have one thread, and store the result in the scratch ``folder``."""
    scratch = Scratch(folder)
    places = scratch.read_places()
    try:
        protection = _enter_view(scratch, places)
    except OSError as error:
        protection = Protection(obstacle=error.strerror or str(error))
    if not protection.covers(places[0]) or protection.failed:
        protection.watched = watch_files(places, lambda path: protection.covers(path) or is_within(path, folder))
    scratch.write_protection(protection)


def _enter_view(scratch: Scratch, places: list[str]) -> Protection:
    if os.environ.get(OPT_OUT):
        raise OSError(f"{OPT_OUT} is set")
    if sys.platform != "linux":
        raise OSError("they need Linux")
    directory = os.getcwd()
    os.stat(directory)  # the inherited working directory bypasses the view, so it must be entered again
    _probe_in_child(scratch.folder / "probe")
    survey = Survey(places)
    namespaces.enter_namespace()
    try:
        view = _View(scratch, survey)
        view.add_overlays()
        view.enter()
    finally:
        namespaces.drop_capabilities()
        os.chdir(directory)
    return view.protection


def _probe_in_child(folder: Path) -> None:
    """Raise OSError unless overlays work. A process cannot leave a namespace in which it was denied an identity."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            _probe(folder)
            os._exit(0)
        except OSError as error:
            os.write(writer, (error.strerror or str(error)).encode())
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader, "rb") as pipe:
        reason = pipe.read().decode()
    if os.waitpid(child, 0)[1] != 0:
        raise OSError(reason or "the test of an overlay was killed")


def _probe(folder: Path) -> None:
    for name in ("lower/folder", "upper", "work", "view"):
        (folder / name).mkdir(parents=True)
    os.chdir(folder)
    files = [Path("lower/file"), Path("lower/folder/file")]
    for file in files:
        file.write_bytes(b"old")
    namespaces.enter_namespace()
    _mount_overlay("view", ["lower"])
    Path("view/file").write_bytes(b"new")
    shutil.rmtree("view/folder")
    os.mkdir("view/folder")
    os.getxattr("upper/file", ORIGIN)
    if os.listdir("view/folder") or any(file.read_bytes() != b"old" for file in files):
        raise OSError("an overlay did not keep its changes apart")


def _mount_overlay(target: str, lower: list[str]) -> None:
    """Mount an overlay whose folders are in the working directory."""
    try:
        namespaces.mount_overlay(target, lower, "upper", "work")
    finally:
        unlock_folders("work")  # now, because the driver may be killed


class _View:
    """A copy of the tree of mounts, which gets its overlays while the real paths are still in reach.

    Each overlay has a *base* in memory above the real directory. It holds the user's own copies of what is foreign.
    """

    def __init__(self, scratch: Scratch, survey: Survey) -> None:
        self.protection = Protection()
        self._scratch = scratch
        self._survey = survey
        self._mounts = {mount.path: mount for mount in survey.mounts if mount.is_visible}
        self._waiting = sorted(survey.writable)
        self._budget = _MAX_COPIED_BYTES
        self._attempts = 0
        self._memory = scratch.folder / "memory"
        self._memory.mkdir()
        namespaces.mount_memory(str(self._memory))
        stage = scratch.folder / "stage"
        stage.mkdir()
        namespaces.mount_memory(str(stage))
        namespaces.exclude_from_binds(str(stage))
        self._root = str(stage / "root")
        os.mkdir(self._root)
        namespaces.bind("/", self._root)

    def add_overlays(self) -> None:
        """Cover the writable directories, each before those below it."""
        while self._waiting:
            folder = heapq.heappop(self._waiting)
            if self.protection.covers(folder) or not self._holds_files(folder):
                continue
            # Without privileges, the kernel rejects an overlay that would reveal what a mount hides.
            has_mounts = any(mount.path != folder and is_within(mount.path, folder) for mount in self._survey.mounts)
            if not (self._try_overlay(folder, False) or (has_mounts and self._try_overlay(folder, True))):
                self.protection.failed.append(folder)
                if not has_mounts:  # the file system is the cause
                    self._waiting = sorted(path for path in self._waiting if not is_within(path, folder))

    def enter(self) -> None:
        """Make the view the root of this process."""
        shared = str(self._scratch.shared)
        namespaces.bind(shared, self._root + shared)
        self.protection.exposed.append(shared)
        for path in self._survey.endpoints:
            if self.protection.covers(path):
                with suppress(OSError):  # it has been closed
                    namespaces.bind(path, self._root + path)
        namespaces.change_root(self._root)

    def _holds_files(self, path: str) -> bool:
        mount = next((self._mounts[place] for place in iter_ancestors(path) if place in self._mounts), None)
        return mount is not None and mount.holds_files and not is_within(path, str(self._scratch.folder))

    def _try_overlay(self, folder: str, piecewise: bool) -> bool:
        """Return whether ``folder`` got an overlay. If ``piecewise``, its subdirectories get their own later."""
        self._attempts += 1
        if self._attempts > _MAX_LAYERS:
            return False
        layer = self._scratch.folder / f"layer-{self._attempts}"
        base = self._memory / layer.name
        target = self._root + folder
        budget = self._budget
        try:
            self._create_layer(layer, base, folder)
            os.chdir(layer)
            if piecewise:
                left_out = self._copy_entries(folder, base)
                _mount_overlay(target, ["base"])
            else:
                left_out = self._copy_foreign(folder, base)
                _mount_overlay(target, ["base", "real"] if os.listdir(base) else ["real"])
        except OSError:
            self._budget = budget
            return False
        try:
            _verify_overlay(target, layer / "upper")
            for path in left_out:
                self._restore(path)
        except OSError:
            namespaces.unmount(target)
            return False
        self.protection.layers[folder] = str(layer / "upper")
        self.protection.exposed += left_out
        return True

    def _create_layer(self, layer: Path, base: Path, folder: str) -> None:
        for path in (layer, layer / "upper", layer / "work", base):
            path.mkdir()
        # The options of a mount name these links, so that the paths may contain commas and colons.
        (layer / "real").symlink_to(folder)
        (layer / "base").symlink_to(base)
        self._copy_status(folder, layer / "upper")

    def _copy_foreign(self, folder: str, base: Path) -> list[str]:
        """Fill the base with what is foreign or a mounted file, and return the mounts that the overlay will hide."""
        below = sorted(path for path in self._mounts if path != folder and is_within(path, folder))
        hidden = [path for path in below if not any(place in below for place in iter_ancestors(os.path.dirname(path)))]
        for path in sorted(self._survey.foreign):
            if path != folder and is_within(path, folder) and not any(is_within(path, mount) for mount in hidden):
                with suppress(OSError):  # it has been deleted, or cannot be read
                    self._copy(path, folder, base)
        return [path for path in hidden if not (self._is_own_file(path) and self._copy(path, folder, base))]

    def _copy_entries(self, folder: str, base: Path) -> list[str]:
        """Fill the base with all entries of ``folder``, and return those for which it has only a mount point."""
        entries = list_entries(folder, MAX_FOLDER_ENTRIES + 1)
        if not 0 < len(entries) <= MAX_FOLDER_ENTRIES:
            raise OSError(f"cannot list {folder}")
        left_out = []
        for entry in sorted(entries, key=lambda entry: entry.stat(follow_symlinks=False).st_size):
            if (entry.is_symlink() or self._is_own_file(entry.path)) and self._copy(entry.path, folder, base):
                continue
            if entry.is_dir():
                (base / entry.name).mkdir()
            else:
                (base / entry.name).touch()
            left_out.append(entry.path)
        return left_out

    def _is_own_file(self, path: str) -> bool:
        return os.path.isfile(path) and self._holds_files(path) and os.access(path, os.R_OK)

    def _copy(self, path: str, folder: str, base: Path) -> bool:
        """Copy a file, a link or an empty directory into the base of ``folder``, unless it is too large."""
        status = os.lstat(path)
        copy = base / os.path.relpath(path, folder)
        if os.path.lexists(copy):
            return True
        if stat.S_ISREG(status.st_mode) and status.st_size > self._budget // 2:
            return False
        if copy.parent != base:
            self._copy(os.path.dirname(path), folder, base)
        if stat.S_ISDIR(status.st_mode):
            copy.mkdir()
        else:
            shutil.copyfile(path, copy, follow_symlinks=False)
            self._budget -= status.st_size
        self._copy_status(path, copy)
        return True

    def _copy_status(self, path: str, copy: Path) -> None:
        status = os.lstat(path)
        if path not in self._survey.foreign:
            with suppress(OSError):  # only root has a choice
                os.lchown(copy, status.st_uid, status.st_gid)
        if not stat.S_ISLNK(status.st_mode):
            os.chmod(copy, self._survey.foreign.get(path, stat.S_IMODE(status.st_mode)))
        os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)

    def _restore(self, path: str) -> None:
        """Show the real ``path`` inside an overlay: a file as read-only, and a directory until it gets its own."""
        namespaces.bind(path, self._root + path)
        if self._is_own_file(path):
            namespaces.make_read_only(self._root + path)
        elif os.path.isdir(path) and os.access(path, os.W_OK) and path not in self._survey.writable:
            heapq.heappush(self._waiting, path)


def _verify_overlay(target: str, upper: Path) -> None:
    """Raise OSError unless a file that is created in ``target`` arrives in ``upper``."""
    probe = Path(target, f".simdist-probe-{os.getpid()}")
    probe.touch(exist_ok=False)
    try:
        (upper / probe.name).stat()
    finally:
        probe.unlink()
