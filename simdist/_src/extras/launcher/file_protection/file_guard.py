"""Protection of the user's files in Python, where :mod:`.file_protection.overlays` does not cover them.

A script without data would overwrite checkpoints and logs with placeholders, and delete the checkpoints that it takes
to be older. A file from before the launch therefore never changes through Python's file functions: writes go to a
*shadow* in the temporary folder, which later reads of all ranks see. This prevents accidents, and is not a sandbox.
"""

from __future__ import annotations

import builtins
import errno
import fcntl
import functools
import hashlib
import io
import os
import shutil
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from simdist._src.extras.launcher.file_protection.scratch import LOCK, PARTIAL_DOWNLOAD, Scratch, is_within

# The functions from before the patches.
_open = io.open
_remove = os.remove
_replace = os.replace
_symlink = os.symlink
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_STREAMS = ("/dev/std", "/dev/fd/", "/proc/", "/sys/")
_FOREIGN_FOLDER = "--shapes-only cannot write in this directory of another user or group; name it in a script argument"


class FileGuard:
    """Redirects changes of existing files to the scratch ``folder``."""

    def __init__(self, folder: str) -> None:
        self._scratch = Scratch(folder)
        self._shadows = str(self._scratch.shared)
        self._start = self._scratch.start.stat().st_mtime_ns
        self._protection = self._scratch.read_protection()
        self._spared: set[str] = set()

    def install(self) -> None:
        """Patch the functions that write, move and delete files."""
        wrappers: list[tuple[Any, tuple[str, ...], Callable[..., Any]]] = [
            (builtins, ("open",), self._open_file),
            (io, ("open",), self._open_file),
            (os, ("open",), self._open_descriptor),
            (os, ("remove", "unlink", "rmdir"), self._delete),
            (os, ("utime", "chmod", "chown", "lchown", "setxattr", "removexattr"), self._change_status),
            (os, ("truncate",), self._truncate),
            (os, ("mkdir",), self._make_folder),
            (shutil, ("rmtree",), self._delete_tree),
            (os, ("rename", "replace"), self._move),
            (os, ("link",), self._link),
            (os, ("symlink",), self._link_symbolically),
        ]
        # These modules keep the ``open`` from the time of their import.
        aliases = {"tarfile": "bltn_open", "bz2": "_builtin_open"}
        wrappers += [
            (sys.modules[name], (alias,), self._open_file) for name, alias in aliases.items() if name in sys.modules
        ]
        for owner, names, wrapper in wrappers:
            for name in filter(functools.partial(hasattr, owner), names):
                original = getattr(owner, name)
                patched = functools.wraps(original)(functools.partial(wrapper, original))
                setattr(owner, name, patched)
                for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
                    if original in functions:
                        functions.add(patched)
        if numpy_files := sys.modules.get("numpy.lib._datasource"):  # behind savetxt and loadtxt
            numpy_files._file_openers._file_openers[None] = builtins.open
        sys.addaudithook(self._create_audit_hook())

    def is_old(self, path: str) -> bool:
        """Return whether the real ``path`` is a file or link from before the launch, or a folder that is or has one."""
        try:
            status = os.lstat(path)
            if is_within(path, self._shadows) or path.endswith((LOCK, PARTIAL_DOWNLOAD)) or path.startswith(_STREAMS):
                return False
            # Another program may be writing a watched file, and a file server's clock may be ahead.
            is_earlier = min(status.st_mtime_ns, status.st_ctime_ns) <= self._start or path in self._protection.watched
            if stat.S_ISDIR(status.st_mode):
                return is_earlier or any(self.is_old(os.path.join(path, name)) for name in os.listdir(path))
        except OSError:
            return False
        return is_earlier and (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode))

    def redirect(self, path: Any, mode: str) -> Any:
        """Return the path to open instead of ``path``, with ``mode`` as for ``open``."""
        if not isinstance(path, str | bytes | os.PathLike) or os.fsdecode(path).startswith(_STREAMS):
            return path
        real = os.path.realpath(os.fsdecode(path))
        shadow = self._name_shadow(real)
        has_shadow = os.path.exists(shadow)
        if not {*mode} & {*"wa+"}:
            return shadow if has_shadow else path
        if has_shadow or (self._is_protected(real) and os.path.isfile(real)):
            self._create_shadow(real, "w" in mode)
            return shadow
        return path

    def withhold(self, path: Any) -> str:
        """Return where to write what the script may read from ``path``, but what must not remain there."""
        real = os.path.realpath(os.fsdecode(path))
        if is_within(real, self._shadows):
            return real
        if os.path.isfile(real) and not os.path.getsize(real) and not self._is_protected(real):
            _remove(real)  # the script has opened it for the checkpoint
        if self._protection.covers(real):
            return real
        self._create_shadow(real, True)
        return self._name_shadow(real)

    def _is_protected(self, path: str) -> bool:
        """Return whether this guard must keep the real ``path`` as it is. The top of an overlay cannot be removed."""
        return path in self._protection.layers or (not self._protection.covers(path) and self.is_old(path))

    def _spare(self, path: str) -> None:
        if path not in self._spared:
            self._spared.add(path)
            self._scratch.record_spared(path)

    def _name_shadow(self, path: str) -> str:
        return os.path.join(self._shadows, hashlib.sha256(os.fsencode(path)).hexdigest())

    def _create_shadow(self, path: str, truncates: bool) -> None:
        """Give ``path`` a shadow that can be written. One that is a link stands for an existing file's new name."""
        self._spare(path)
        shadow = self._name_shadow(path)
        # All ranks may open one corpus for writing, as np.memmap does by default, and none must see half a copy.
        with _open(self._scratch.start, "rb+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if os.path.islink(shadow) or not os.path.exists(shadow):
                with _open(draft := f"{shadow}.draft", "wb") as copy:
                    if not truncates:
                        with _open(shadow if os.path.exists(shadow) else path, "rb") as source:
                            shutil.copyfileobj(source, copy)
                _replace(draft, shadow)

    def _create_audit_hook(self) -> Callable[[str, tuple[Any, ...]], None]:
        """Return the check for what bypasses the patches, such as ``io.FileIO``. It can only stop a write."""

        def audit(event: str, args: tuple[Any, ...]) -> None:
            if event != "open" or not args[2] & _WRITE_FLAGS or isinstance(args[0], int):
                return
            if sys._getframe(1).f_globals is not globals() and self.redirect(args[0], "a") is not args[0]:
                reason = "--shapes-only changes no existing file, and can redirect this write only if it uses open()"
                raise PermissionError(errno.EACCES, reason, args[0])

        return audit

    def _open_file(self, original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        return _call_with_copy_up(original, self.redirect(file, mode), mode, *args, **kwargs)

    def _open_descriptor(self, original: Any, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if flags & os.O_EXCL:
            return original(path, flags, *args, **kwargs)
        if kwargs.get("dir_fd") is not None:
            if not flags & _WRITE_FLAGS:
                return original(path, flags, *args, **kwargs)
            path = _locate(path, kwargs.pop("dir_fd"))
        mode = "r+" if flags & _WRITE_FLAGS else "r"
        path = self.redirect(path, "w" if flags & os.O_TRUNC else mode)
        return _call_with_copy_up(original, path, flags, *args, **kwargs)

    def _truncate(self, original: Any, path: Any, length: int) -> None:
        original(self.redirect(path, "r+" if length else "w"), length)

    def _change_status(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if not isinstance(path, int):
            real = _locate(path, kwargs.get("dir_fd"))
            if kwargs.get("follow_symlinks", original.__name__ != "lchown"):
                real = os.path.realpath(real)
            if self._is_protected(real) or os.path.exists(self._name_shadow(real)):
                self._spare(real)
                return
        original(path, *args, **kwargs)

    def _delete(self, original: Any, path: Any, *, dir_fd: int | None = None) -> None:
        real = _locate(path, dir_fd)
        if self._is_protected(real):
            self._spare(real)
        elif os.path.lexists(shadow := self._name_shadow(real)):
            original(shadow)
        else:
            original(path, dir_fd=dir_fd)

    def _delete_tree(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        real = _locate(path, kwargs.get("dir_fd"))
        if real not in self._protection.layers and self._is_protected(real):
            self._spare(real)
        else:
            original(path, *args, **kwargs)

    def _make_folder(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            original(path, *args, **kwargs)
        except FileExistsError:
            if _locate(path, kwargs.get("dir_fd")) not in self._spared:  # otherwise the script believes it to be gone
                raise
        except OSError as error:
            if error.errno == errno.EOVERFLOW:
                error.strerror = _FOREIGN_FOLDER
            raise

    def _move(self, original: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        source = _locate(src, kwargs.get("src_dir_fd"))
        target = _locate(dst, kwargs.get("dst_dir_fd"))
        if os.path.exists(shadow := self._name_shadow(source)):
            self._spare(target)
            _replace(shadow, self._name_shadow(target))
        elif self._is_protected(source):
            self._spare(source)
            self._add_name(source, target)
        elif self._is_protected(target) or os.path.exists(self._name_shadow(target)):
            self._spare(target)
            if os.path.isfile(source) and not os.path.islink(source):  # a folder or link keeps its temporary name
                shutil.copyfile(source, self.redirect(target, "w") if os.path.isfile(target) else self.withhold(target))
                _remove(source)
        else:
            try:
                original(src, dst, **kwargs)
            except OSError as error:
                if error.errno not in (errno.EXDEV, errno.EOVERFLOW) or not self._protection.layers:
                    raise
                _move_by_parts(source, target)

    def _link(self, original: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        source = _locate(src, kwargs.get("src_dir_fd"))
        target = _locate(dst, kwargs.get("dst_dir_fd"))
        if os.path.exists(shadow := self._name_shadow(source)):
            self._add_name(shadow, target)
        elif self._is_protected(os.path.realpath(source)) or (self._is_protected(target) and target in self._spared):
            self._add_name(source, target)
        else:
            try:
                original(src, dst, **kwargs)
            except OSError as error:
                if error.errno not in (errno.EXDEV, errno.EOVERFLOW) or not self._protection.layers:
                    raise
                if self.is_old(source):
                    self._spare(source)
                shutil.copy2(source, target)

    def _link_symbolically(self, original: Any, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        target = _locate(dst, kwargs.get("dir_fd"))
        has_shadow = os.path.exists(self._name_shadow(_locate(os.path.join(os.path.dirname(target), os.fsdecode(src)))))
        if self._is_protected(target) or has_shadow:
            self._spare(target)
        else:
            original(src, dst, *args, **kwargs)

    def _add_name(self, source: str, target: str) -> None:
        """Let the script open the file ``source`` as ``target``."""
        self._spare(target)
        if os.path.isfile(source):
            _symlink(source, draft := f"{self._name_shadow(target)}.{os.getpid()}")
            _replace(draft, self._name_shadow(target))


def _locate(path: Any, dir_fd: int | None = None) -> str:
    """Return the real path of a directory entry, which may itself be a link."""
    name = os.fsdecode(path).rstrip("/") or "/"
    if dir_fd is not None:
        name = os.path.join(_locate_descriptor(dir_fd), name)
    folder, entry = os.path.split(name)
    return os.path.normpath(os.path.join(os.path.realpath(folder), entry))


def _locate_descriptor(descriptor: int) -> str:
    if request := getattr(fcntl, "F_GETPATH", None):  # macOS
        return os.fsdecode(fcntl.fcntl(descriptor, request, bytes(1024)).rstrip(b"\0"))
    return f"/proc/self/fd/{descriptor}"


def _call_with_copy_up(open_file: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
    """Call ``open_file``. If an overlay cannot copy a file because of its owner, replace it by the user's own copy."""
    try:
        return open_file(path, *args, **kwargs)
    except OSError as error:
        if error.errno != errno.EOVERFLOW:
            raise
        if not os.path.isfile(path):
            error.strerror = _FOREIGN_FOLDER
            raise
    real = os.path.realpath(os.fsdecode(path))
    shutil.copy2(real, draft := f"{real}.{os.getpid()}")
    _replace(draft, real)
    return open_file(path, *args, **kwargs)


def _move_by_parts(source: str, target: str) -> None:
    """Rename what an overlay cannot: an existing directory, or a file into another overlay."""
    if os.path.isdir(source) and not os.path.islink(source):
        with suppress(FileNotFoundError):
            os.rmdir(target)
        os.mkdir(target, stat.S_IMODE(os.stat(source).st_mode))
        for name in os.listdir(source):
            os.rename(os.path.join(source, name), os.path.join(target, name))
        os.rmdir(source)
    else:
        with suppress(FileNotFoundError):
            os.remove(target)
        shutil.copy2(source, target, follow_symlinks=False)
        os.remove(source)
